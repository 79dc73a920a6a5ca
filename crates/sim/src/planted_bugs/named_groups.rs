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
    if let Response::Progress(progress) = response
        && is_enabled(PlantedBug::CommitOverlooked)
    {
        progress.offset = progress.offset.map(|offset| offset.plus(-1));
    }
}
