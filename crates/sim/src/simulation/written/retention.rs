//! Scenarios in which retention or an operator deletes records.

use super::{WrittenScenario, steps::ms};
use crate::{
    fault_plan::{FaultKind::*, MONTH_MS},
    planted_bugs::PlantedBug::*,
    scenario_config::{Cleanup, Scenario},
    situation_coverage::Situation,
};

pub const SCENARIOS: &[WrittenScenario] = &[
    WrittenScenario {
        name: "clock-of-a-leader-is-a-month-ahead",
        planted_bugs: &[WrongClockTrusted],
        cluster: |plain| Scenario { tail_bytes_max: 64 << 10, ..plain.with_topic(1, Cleanup::Age) },
        steps: |world| {
            world.inject(Clock { node: world.leader(), drift_ppm: 0, date_off_ms: MONTH_MS });
            world.wait_for(Situation::RetentionByAge);
        },
    },
    WrittenScenario {
        name: "log-exceeds-its-size",
        planted_bugs: &[],
        cluster: |plain| Scenario {
            tail_bytes_max: 64 << 10,
            ..plain.with_topic(1, Cleanup::Size)
        },
        steps: |world| {
            world.wait_for(Situation::RetentionBySize);
            world.wait_for(Situation::SegmentReused);
        },
    },
    WrittenScenario {
        name: "topic-deletion",
        planted_bugs: &[FilesNotDeleted],
        cluster: |plain| Scenario { tail_bytes_max: 64 << 10, ..plain.with_temporary_topic() },
        steps: |world| {
            world.run_for(ms(1000));
            world.inject(DeleteTopic);
            world.wait_for(Situation::TopicDeleted);
        },
    },
];
