//! Validation of the broker settings that cordon a broker, decommission it, and throttle moves.

use super::reassignment_throttle::REASSIGNMENT_THROTTLE;
use crate::{
    controller::Controller,
    error::ControllerError,
    image::placement::{CORDONED_LOG_DIRS, DECOMMISSION},
    record::{ConfigResource, MetadataRecord},
};

/// The metadata level from which every node, and so every controller, applies these settings.
pub(super) const PLACEMENT_LEVEL: i16 = 3;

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
                (REASSIGNMENT_THROTTLE, _) => {}
                _ => continue,
            }
            self.check_upgrade_is_finalized(key)?;
        }
        Ok(())
    }

    fn check_upgrade_is_finalized(&self, key: &str) -> Result<(), ControllerError> {
        if self.image.features().has_level(PLACEMENT_LEVEL) {
            return Ok(());
        }
        Err(ControllerError::InvalidConfig(format!(
            "{key} needs metadata level {PLACEMENT_LEVEL}, a feature level that the cluster hasn't \
             reached: the previous release would ignore the setting. Upgrade all nodes, then run \
             `tidelog cluster finalize-upgrade`."
        )))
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
