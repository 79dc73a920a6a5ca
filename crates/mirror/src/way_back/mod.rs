//! The rules by which `tidelog mirror copy-back` keeps a promoted mirror's source current.
//!
//! The command appends this cluster's committed records to the source's partitions at the same
//! offsets, and fills every other offset with a transaction marker. The source is called Kafka
//! here, because its role has reversed.

pub mod appender;
pub mod rounds;
pub mod settings;

use tidelog_types::ProducerId;

/// The producer id of all batches and markers that the command writes. Neither Kafka nor Tidelog
/// hands it out, and each copier must have the same one to fence its predecessor.
pub const PRODUCER_ID: ProducerId = ProducerId(0x7469_6465_6c6f_6700);
