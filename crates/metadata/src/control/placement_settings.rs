//! Validation of the broker settings that cordon a broker and decommission it.

use crate::{
    controller::Controller,
    error::ControllerError,
    image::placement::{CORDONED_LOG_DIRS, DECOMMISSION},
    record::{ConfigResource, MetadataRecord},
};

impl Controller {
    /// Validates the config records of one resource. `earlier` has those of the resources before it
    /// in the same request, which may decommission other brokers.
    pub(super) fn check_placement_settings(
        &self,
        earlier: &[MetadataRecord],
        planned: &[MetadataRecord],
    ) -> Result<(), ControllerError> {
        for record in planned {
            let MetadataRecord::Config {
                resource: ConfigResource::Broker(broker_id),
                key,
                value: Some(value),
            } = record
            else {
                continue;
            };
            match (key.as_str(), *broker_id) {
                (CORDONED_LOG_DIRS | DECOMMISSION, None) => {
                    return Err(ControllerError::InvalidRequest(format!(
                        "{key} can only be set for one broker, not for all."
                    )));
                }
                (CORDONED_LOG_DIRS, Some(_)) => check_log_dirs(value)?,
                (DECOMMISSION, Some(broker_id)) if value == "true" => {
                    let mut after = self.clone();
                    after.replay_all(earlier);
                    after.replay_all(planned);
                    after.check_decommission(broker_id)?;
                }
                _ => {}
            }
        }
        Ok(())
    }
}

/// Checks the form of `cordoned.log.dirs`. The controller doesn't know the brokers' paths, so it
/// takes any one path for the broker's only directory.
fn check_log_dirs(value: &str) -> Result<(), ControllerError> {
    if matches!(value, "" | "*") || value.starts_with('/') && !value.contains(',') {
        return Ok(());
    }
    Err(ControllerError::InvalidRequest(format!(
        "{CORDONED_LOG_DIRS} = {value:?}: expected * or the absolute path of the broker's only log \
         directory"
    )))
}
