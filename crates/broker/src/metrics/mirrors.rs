//! The metrics of mirrors. Only the active controller exports those with a label.

use prometheus::IntCounter;
use tidelog_base::{metrics::counter, metrics_table};

use super::series_table::{SeriesTable, gauge_table};

metrics_table! {
    /// The metrics of mirrors.
    pub struct MirrorMetrics {
        /// Bytes of records that this node has fetched from the sources of mirrors.
        pub fetched_bytes: IntCounter = counter("tidelog_mirror_fetched_bytes_total");
        /// Offsets that a source deleted before this node had copied them.
        pub missed_offsets: IntCounter = counter("tidelog_mirror_missed_offsets_total");
        /// Offsets at a mirror's source that are not copied yet.
        pub lag_records: SeriesTable<1> = gauge_table("tidelog_mirror_lag_records", ["mirror"]);
        /// Seconds since a mirror's slowest partition last had all records of its source.
        pub lag_seconds: SeriesTable<1> = gauge_table("tidelog_mirror_lag_seconds", ["mirror"]);
        /// The age of the group offsets that a mirror has copied, or of the mirror until it has.
        pub round_age_seconds: SeriesTable<1> =
            gauge_table("tidelog_mirror_round_age_seconds", ["mirror"]);
        /// 1 while a mirror has a problem of this kind, which `tidelog mirror describe` explains.
        pub problem: SeriesTable<2> = gauge_table("tidelog_mirror_problem", ["mirror", "kind"]);
        /// Offsets that `tidelog mirror copy-back` has yet to copy to a mirror's source.
        pub way_back_lag_records: SeriesTable<1> =
            gauge_table("tidelog_mirror_way_back_lag_records", ["mirror"]);
        /// Seconds since a mirror's source last had all records that its way back copies.
        pub way_back_lag_seconds: SeriesTable<1> =
            gauge_table("tidelog_mirror_way_back_lag_seconds", ["mirror"]);
        /// The age of the group offsets that a way back has copied to its mirror's source.
        pub way_back_round_age_seconds: SeriesTable<1> =
            gauge_table("tidelog_mirror_way_back_round_age_seconds", ["mirror"]);
        /// 1 while a mirror's way back has a problem, or its copier has sent no report for 30 s.
        pub way_back_broken: SeriesTable<1> =
            gauge_table("tidelog_mirror_way_back_broken", ["mirror"]);
    }
}
