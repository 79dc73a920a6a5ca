//! The planted bugs of `retention.groups`.

use tidelog_peers::{Request, Response};
use tidelog_types::retention_hold::HoldFact;

use super::{ENABLED, PlantedBug, is_enabled};

pub(super) fn tamper_request(request: &mut Request) {
    match (ENABLED.get(), request) {
        (Some(PlantedBug::HoldIgnored), Request::ReportHolds(reports)) => {
            reports.iter_mut().for_each(|report| report.fact = HoldFact::DiskLow);
        }
        (Some(PlantedBug::GroupLossDropped), Request::ChangeLosses(changes)) => changes.clear(),
        _ => {}
    }
}

pub(super) fn tamper_response(response: &mut Response) {
    if let Response::ReadHistories(histories) = response
        && is_enabled(PlantedBug::DeletionBackdated)
    {
        let starts = histories.iter_mut().flatten().flat_map(|it| &mut it.starts);
        starts.for_each(|start| start.since_us = i64::MIN);
    }
}
