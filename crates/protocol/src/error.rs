//! Errors from decoding a request.

/// An error for which the broker sends no response.
///
/// For every variant the broker closes the connection, as Kafka does. The variant determines only
/// the log message and the close reason in the metrics.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// The API, or this version of it, is not supported.
    #[error("API {api_key} version {api_version} is not supported")]
    NotServed {
        /// The API key in the request.
        api_key: i16,
        /// The API version in the request.
        api_version: i16,
    },
    /// The request exceeds this API's size limit.
    #[error("the {api} request has {bytes} bytes; the limit is {bytes_max}")]
    TooLarge {
        /// Kafka's name of the API.
        api: &'static str,
        /// The size of the request body.
        bytes: usize,
        /// The limit in bytes.
        bytes_max: usize,
    },
    /// The decoded request would use more memory than is allowed for its size on the wire.
    #[error(
        "the {api} request of {bytes} bytes needs too much memory to decode: {memory_bytes} bytes"
    )]
    TooCostly {
        /// Kafka's name of the API.
        api: &'static str,
        /// The size of the request body.
        bytes: usize,
        /// The bytes that decoding would allocate, as counted so far.
        memory_bytes: usize,
    },
    /// The request lists too many items. Each item would need an entry in the response.
    #[error(
        "the {api} request has {items} items (such as topics or partitions); the limit is \
         {items_max}"
    )]
    TooMany {
        /// Kafka's name of the API.
        api: &'static str,
        /// The number of topics, partitions or other items in the request.
        items: usize,
        /// The maximum number of items.
        items_max: usize,
    },
    /// The bytes do not follow the schema.
    #[error(transparent)]
    Malformed(#[from] Malformed),
}

/// Bytes that do not follow their schema.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{reason} at byte {position}")]
pub struct Malformed {
    /// A description of the problem.
    pub reason: &'static str,
    /// The byte position of the problem, from the start of the parsed input.
    pub position: usize,
}
