//! The form that writes one record.

use maud::{Markup, html};
use serde_json::{Value, json};
use tidelog_admin::session::{NewRecord, parse_pair};

use super::topics::header;
use crate::{
    html::forms::{self, Form, Submitted, checkbox, input, text_area},
    page::{PageError, PageResult},
    urls,
    visit::{Fields, Visit},
};

pub(crate) async fn page(visit: &Visit, topic: &str) -> PageResult {
    let submit = async |form: &Fields| {
        let (partition, record) = (form.number("partition", 0)?, record_of(form)?);
        let report = visit.session().await?.produce(topic, partition, record).await?;
        let written = &report["partitions"][0];
        let url = match written["first_offset"].as_i64().filter(|_| visit.may_read_records) {
            Some(offset) => urls::record(topic, &written["partition"], offset),
            None => urls::topic(topic),
        };
        Ok(Submitted::Done(url + "?done=produce"))
    };
    let form = Form { fields: &["key", "value", "null", "headers", "partition"], view };
    forms::serve(visit, topic, json!({ "topic": topic }), form, submit).await
}

fn record_of(form: &Fields) -> Result<NewRecord, PageError> {
    let value = match (form.get("value"), form.is_on("null")) {
        // Browsers send every line break as CR LF.
        (value, false) => Some(value.replace("\r\n", "\n").into_bytes()),
        ("", true) => None,
        (_, true) => {
            return Err(PageError::invalid(
                "value",
                "leave this field empty to write a null value",
            ));
        }
    };
    let key = Some(form.get("key")).filter(|key| !key.is_empty()).map(Vec::from);
    let headers = forms::pairs(form, "headers", parse_pair)?.into_iter();
    let headers = headers.map(|(name, value)| (name, Some(value.into_bytes()))).collect();
    Ok(NewRecord { key, value, headers, ..NewRecord::default() })
}

fn view(visit: &Visit, data: &Value) -> Markup {
    let form = &forms::submitted(visit);
    let content = html! {
        (input(form, "key", "Key", "none"))
        (text_area(form, "value", "Value", ""))
        (checkbox(form, "null", "Null value: deletes the key in a compacted topic"))
        (text_area(form, "headers", "Headers, one NAME=VALUE on each line", ""))
        (input(form, "partition", "Partition", "chosen by the key"))
        button.primary { "Write the record" }
    };
    html! { (header(visit, data)) (forms::form(visit, "Produce a record", data, content)) }
}
