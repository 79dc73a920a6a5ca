//! Validation of topic names, and the names of internal topics.

use crate::error::ControllerError;

/// The maximum length of a topic name.
pub const TOPIC_NAME_BYTES_MAX: usize = 249;

/// Kafka's internal topics, which only brokers write.
pub(crate) const INTERNAL_TOPICS: [&str; 3] =
    ["__consumer_offsets", "__transaction_state", "__share_group_state"];

/// Returns whether this is an internal topic, which only brokers write.
#[must_use]
pub fn is_internal_topic(name: &str) -> bool {
    INTERNAL_TOPICS.contains(&name)
}

/// Checks the syntax of a topic name. It doesn't check whether the name is in use.
///
/// # Errors
/// If the name is invalid, with the reason.
pub fn check_topic_name(name: &str) -> Result<(), ControllerError> {
    let legal = |c: char| c.is_ascii_alphanumeric() || ".-_".contains(c);
    let wrong = if name.is_empty() {
        "the empty string is not allowed".to_owned()
    } else if name == "." || name == ".." {
        "'.' or '..' is not allowed".to_owned()
    } else if name.len() > TOPIC_NAME_BYTES_MAX {
        // Don't quote the name, which can be as long as any protocol string.
        let bytes = name.len();
        format!("its length {bytes} is longer than the max allowed length {TOPIC_NAME_BYTES_MAX}")
    } else if !name.chars().all(legal) {
        format!(
            "'{name}' contains one or more characters other than ASCII alphanumerics, '.', '_' \
             and '-'"
        )
    } else {
        return Ok(());
    };
    Err(ControllerError::InvalidTopicName(format!("Topic name is invalid: {wrong}")))
}
