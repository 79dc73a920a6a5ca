//! Generates the API tables of `docs/apis.md`, and lists the unsupported APIs.

use crate::api_versions::{Api, TABLE};

/// Client APIs that Kafka 4.4 serves and Tidelog doesn't: key, name and versions.
const NOT_SERVED: &[(i16, &str, &str)] = &[
    (71, "GetTelemetrySubscriptions", "0"),
    (72, "PushTelemetry", "0"),
    (94, "UnregisterController", "0"),
];

/// Returns the name of an API that Kafka serves and this broker doesn't.
#[must_use]
pub fn not_served_name(api_key: i16) -> Option<&'static str> {
    NOT_SERVED.iter().find(|(key, ..)| *key == api_key).map(|(_, name, _)| *name)
}

/// Renders the tables of served and unserved APIs as Markdown.
#[must_use]
pub fn tables() -> String {
    let served: String = TABLE.iter().map(served_row).collect();
    let not_served: String = NOT_SERVED.iter().map(not_served_row).collect();
    format!(
        "## Served\n\n\
         | key | API | versions advertised | versions served | flexible from |\n\
         |---:|---|---|---|---:|\n\
         {served}\n\
         ## Not served\n\n\
         A request for one of these closes the connection, as a request for an unknown API does\n\
         in Kafka. None of them is advertised.\n\n\
         | key | API | versions in Kafka 4.4 |\n\
         |---:|---|---|\n\
         {not_served}"
    )
}

fn served_row(api: &Api) -> String {
    let Api { key, name, advertised_min, served_min, max, flexible_from, .. } = api;
    let key = key.code();
    let (told, served) = (format!("{advertised_min}–{max}"), format!("{served_min}–{max}"));
    let flexible = match flexible_from {
        &i16::MAX => "never".to_owned(),
        from => from.to_string(),
    };
    format!("| {key} | {name} | {told} | {served} | {flexible} |\n")
}

fn not_served_row((key, name, versions): &(i16, &str, &str)) -> String {
    format!("| {key} | {name} | {versions} |\n")
}

#[cfg(test)]
mod tests {
    use kafka_protocol::messages::ApiKey as CodecKey;

    use super::*;
    use crate::ApiKey;

    #[test]
    fn no_api_is_in_both_tables() {
        for (key, name, _) in NOT_SERVED {
            assert_eq!(ApiKey::from_wire(*key), None, "{name}");
        }
    }

    #[test]
    fn names_are_kafkas() {
        for (key, name, _) in NOT_SERVED {
            // The kafka-protocol crate is one Kafka release behind and lacks the streams group
            // APIs.
            if let Ok(codec) = CodecKey::try_from(*key) {
                assert_eq!(format!("{codec:?}"), *name);
            }
        }
    }
}
