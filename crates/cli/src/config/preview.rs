//! Prints the preview of a change of settings.

use tidelog_admin::{
    command_error::Failure,
    config::preview::Preview,
    text::{SHOWN_MAX, abbreviated_list, printable},
};

use crate::{
    connection_flags::for_this_cluster,
    json_preview,
    output::{self, Align, format_table},
};

/// The lists in the JSON preview of settings.
pub(crate) const SETTING_LISTS: &[&str] = &["changes", "warnings"];

fn show_names(names: &[String]) -> String {
    match abbreviated_list(names) {
        list if names.len() > SHOWN_MAX => format!("{list} ({} in all)", names.len()),
        list => list,
    }
}

/// Prints the table to standard output, and the warnings to standard error.
pub(crate) fn print_preview(preview: &Preview) -> Result<(), Failure> {
    json_preview::add(|| preview.to_json());
    if !preview.rows.is_empty() {
        let columns = ["setting", "old", "new", preview.kind].map(|name| (name, Align::Left));
        let row = |(row, names): (&[String; 3], &Vec<String>)| {
            row.iter().cloned().chain([show_names(names)]).collect()
        };
        output::text(&format_table(&columns, preview.rows.iter().map(row)))?;
    }
    for (warning, names) in &preview.warnings {
        let warning = for_this_cluster(warning);
        let kind = format!("{}{}", preview.kind, if names.len() == 1 { "" } else { "s" });
        output::note(&printable(&format!("warning: {kind} {}: {warning}", show_names(names))));
    }
    Ok(())
}
