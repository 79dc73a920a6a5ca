//! Planning of changes to the metadata quorum's settings: voter eligibility and the Raft tick
//! length.

use tidelog_balancer::Placement;
use tidelog_types::{BrokerId, Uuid};

use crate::{
    controller::{Controller, ControllerResult},
    error::ControllerError,
    image::QuorumMember,
    record::{MetadataRecord, ProcessRole},
};

impl Controller {
    /// Plans making a broker's node eligible to vote in the metadata quorum again. Whether it
    /// becomes a voter depends on the number of voters.
    pub fn add_voter(
        &self,
        broker_id: BrokerId,
        directory_id: Uuid,
    ) -> ControllerResult<Result<(), ControllerError>> {
        self.plan_voter_rule(broker_id, directory_id, true)
    }

    /// Plans barring a broker's node from voting until it is [added](Controller::add_voter) again.
    /// It keeps replicating the metadata log.
    pub fn remove_voter(
        &self,
        broker_id: BrokerId,
        directory_id: Uuid,
    ) -> ControllerResult<Result<(), ControllerError>> {
        self.plan_voter_rule(broker_id, directory_id, false)
    }

    /// Plans a cluster-wide Raft tick length. A single node keeps its own setting.
    pub fn set_tick_length(&self, tick_ms: u32) -> ControllerResult<()> {
        assert!(tick_ms > 0, "the Raft tick interval is 0 ms");
        if !self.is_cluster() || self.image.cluster().tick_ms() == Some(tick_ms) {
            return ControllerResult::unchanged(());
        }
        ControllerResult { records: vec![MetadataRecord::TickLength { tick_ms }], response: () }
    }

    fn plan_voter_rule(
        &self,
        broker_id: BrokerId,
        directory_id: Uuid,
        may_vote: bool,
    ) -> ControllerResult<Result<(), ControllerError>> {
        if let Err(error) = self.check_directory(broker_id, directory_id) {
            return ControllerResult::unchanged(Err(error));
        }
        if may_vote && self.image.cluster().only_role(broker_id) == Some(ProcessRole::Broker) {
            return ControllerResult::unchanged(Err(ControllerError::InvalidRequest(format!(
                "Broker {broker_id} can't become a voter. Add controller to its process.roles."
            ))));
        }
        if self.image.cluster().may_vote(broker_id) == may_vote {
            return ControllerResult::unchanged(Ok(()));
        }
        let is_other = |member: &QuorumMember| {
            let stays = self.image.placement(member.broker_id) != Placement::Draining;
            member.may_vote && stays && member.broker_id != broker_id
        };
        if !may_vote && !self.image.desired_quorum_members().iter().any(is_other) {
            return ControllerResult::unchanged(Err(ControllerError::InvalidRequest(format!(
                "Broker {broker_id} is the last one that may vote in the metadata quorum. Add \
                 another voter first."
            ))));
        }
        let record = MetadataRecord::VoterRule { broker_id, may_vote };
        ControllerResult { records: vec![record], response: Ok(()) }
    }

    fn check_directory(
        &self,
        broker_id: BrokerId,
        directory_id: Uuid,
    ) -> Result<(), ControllerError> {
        let broker = self.image.cluster().broker(broker_id);
        let broker = broker.ok_or(ControllerError::UnknownBroker { broker_id })?;
        if broker.directories.contains(&directory_id) {
            return Ok(());
        }
        let directories: Vec<_> = broker.directories.iter().map(ToString::to_string).collect();
        Err(ControllerError::VoterNotFound(format!(
            "Broker {broker_id} has directory id {}, not {directory_id}.",
            directories.join(", ")
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_controller::{ControllerTest, directory};

    fn voters(test: &ControllerTest) -> Vec<i32> {
        let members = test.image.desired_quorum_members();
        members.iter().filter(|member| member.may_vote).map(|member| member.broker_id.0).collect()
    }

    #[test]
    fn a_removed_voter_votes_only_after_it_was_added_again() {
        let mut test = ControllerTest::with_brokers(1);
        test.join(2, 1, 0).expect("a valid registration");
        test.join(3, 1, 0).expect("a valid registration");
        assert_eq!(voters(&test), [1, 2, 3]);
        let planned = test.controller.remove_voter(BrokerId(2), directory(2, 0));
        test.play(planned).expect("others may vote");
        test.join(2, 2, 0).expect("a restart");
        assert_eq!(voters(&test), [1, 3]);
        let planned = test.controller.add_voter(BrokerId(2), directory(2, 0));
        test.play(planned).expect("a known broker");
        assert_eq!(voters(&test), [1, 2, 3]);
        let again = test.controller.add_voter(BrokerId(2), directory(2, 0));
        assert_eq!((again.records, again.response), (vec![], Ok(())));
    }

    #[test]
    fn removing_the_last_voter_an_unknown_one_or_a_wrong_directory_fails() {
        let mut test = ControllerTest::with_brokers(1);
        let last = "Broker 1 is the last one that may vote in the metadata quorum. Add another \
             voter first.";
        let remove = |test: &ControllerTest, id, directory_id| {
            let planned = test.controller.remove_voter(BrokerId(id), directory_id);
            assert_eq!(planned.records, []);
            planned.response.expect_err("a refusal").to_string()
        };
        assert_eq!(remove(&test, 1, directory(1, 0)), last, "a node that is alone");
        test.join(2, 1, 0).expect("a valid registration");
        let planned = test.controller.remove_voter(BrokerId(2), directory(2, 0));
        test.play(planned).expect("another may vote");
        assert_eq!(remove(&test, 1, directory(1, 0)), last);
        assert_eq!(remove(&test, 9, directory(9, 0)), "Broker 9 is not registered.");
        let [old, new] = [0, 1].map(|disk| directory(1, disk));
        let text = format!("Broker 1 has directory id {old}, not {new}.");
        assert_eq!(remove(&test, 1, new), text);
    }

    #[test]
    fn the_tick_length_is_stored_only_in_a_multi_node_cluster() {
        let mut test = ControllerTest::with_brokers(1);
        assert_eq!(test.controller.set_tick_length(20).records, []);
        test.join(2, 1, 0).expect("a valid registration");
        for (tick_ms, records) in [(20, 1), (20, 0), (40, 1)] {
            let planned = test.controller.set_tick_length(tick_ms);
            assert_eq!(planned.records.len(), records);
            test.play(planned);
            assert_eq!(test.image.cluster().tick_ms(), Some(tick_ms));
        }
    }
}
