//! Tests of single requests, well-formed and malformed.

mod faulty_batches;
mod idempotence;
mod malformed_requests;
mod rare_api_requests;
mod request_pipelining;
mod unsupported_clients;
