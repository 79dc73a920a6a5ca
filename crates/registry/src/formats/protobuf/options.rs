//! Sorts the options of a `.proto` file, and spells them as its descriptor does.

use std::cell::LazyCell;

use super::{
    from_descriptor,
    to_descriptor::{Encoder, option_pool},
    tree::{Field, File, Message, OptionValue, Options},
};

/// Takes the name of the message in `descriptor.proto` that the options belong to.
type Visitor<'a> = &'a dyn Fn(&str, &mut Options);

pub(super) fn sort(file: &mut File) {
    visit_file(file, &|_, options| sort_options(options));
}

/// Gives `(a).b = 0x1` and `(p.a) = { b: [1] }` one spelling. An undefined option keeps its own.
pub(super) fn respelled(file: &File, definitions: &[(String, File)]) -> File {
    let pool = LazyCell::new(|| option_pool(definitions));
    let mut respelled = file.clone();
    visit_file(&mut respelled, &|type_name, options| {
        // Of the standard options, only `targets` is repeated.
        if options.iter().any(|(name, _)| name.starts_with('(') || name == "targets") {
            let (known, unknown) = Encoder::new(&pool, file).interpret(type_name, options);
            *options = [from_descriptor::members(&known, ["(", ")"]), unknown].concat();
        }
    });
    respelled
}

fn sort_options(options: &mut Options) {
    options.sort_by(|(a, _), (b, _)| a.trim_start_matches('(').cmp(b.trim_start_matches('(')));
    options.iter_mut().for_each(|(_, value)| sort_value(value));
}

fn sort_value(value: &mut OptionValue) {
    match value {
        OptionValue::Message(members) => sort_options(members),
        OptionValue::List(items) => items.iter_mut().for_each(sort_value),
        OptionValue::Word(_) | OptionValue::Text(_) => {}
    }
}

fn visit_file(file: &mut File, visit: Visitor<'_>) {
    visit_message(&mut file.top, "FileOptions", visit);
    for service in &mut file.services {
        visit("ServiceOptions", &mut service.options);
        service.methods.iter_mut().for_each(|method| visit("MethodOptions", &mut method.options));
    }
}

fn visit_message(message: &mut Message, type_name: &str, visit: Visitor<'_>) {
    visit(type_name, &mut message.options);
    visit_fields(&mut message.fields, visit);
    for block in message.oneofs.iter_mut().chain(&mut message.extends) {
        visit("OneofOptions", &mut block.options);
        visit_fields(&mut block.fields, visit);
    }
    for definition in &mut message.enums {
        visit("EnumOptions", &mut definition.options);
        for value in &mut definition.values {
            visit("EnumValueOptions", &mut value.options);
        }
    }
    message.messages.iter_mut().for_each(|nested| visit_message(nested, "MessageOptions", visit));
}

fn visit_fields(fields: &mut [Field], visit: Visitor<'_>) {
    for field in fields {
        visit("FieldOptions", &mut field.options);
        if let Some(group) = &mut field.group {
            visit_message(group, "MessageOptions", visit);
        }
    }
}
