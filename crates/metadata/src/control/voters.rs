//! What the metadata says of its own Raft group: who may vote, and how long a tick is.

use tidelog_types::{BrokerId, Uuid};

use crate::{
    controller::{Controller, ControllerResult},
    error::ControllerError,
    image::QuorumMember,
    record::MetadataRecord,
};

impl Controller {
    /// Lets a broker's node vote in the metadata's Raft group again. Whether it does depends on how
    /// many voters there are.
    pub fn add_voter(
        &self,
        broker_id: BrokerId,
        directory_id: Uuid,
    ) -> ControllerResult<Result<(), ControllerError>> {
        self.plan_voter_rule(broker_id, directory_id, true)
    }

    /// Keeps a broker's node from voting until somebody [adds](Controller::add_voter) it. It
    /// follows all the same.
    pub fn remove_voter(
        &self,
        broker_id: BrokerId,
        directory_id: Uuid,
    ) -> ControllerResult<Result<(), ControllerError>> {
        self.plan_voter_rule(broker_id, directory_id, false)
    }

    /// Gives the ticks of all nodes this length. A node that is alone keeps its own.
    pub fn set_tick_length(&self, tick_ms: u32) -> ControllerResult<()> {
        assert!(tick_ms > 0, "a tick takes time");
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
        if self.image.cluster().may_vote(broker_id) == may_vote {
            return ControllerResult::unchanged(Ok(()));
        }
        let is_other = |member: &QuorumMember| member.may_vote && member.broker_id != broker_id;
        if !may_vote && !self.image.wanted_members().iter().any(is_other) {
            return ControllerResult::unchanged(Err(ControllerError::InvalidRequest(format!(
                "Broker {broker_id} is the last one that may vote on the metadata. Add another \
                 voter first."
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
        let known = self.image.cluster().broker(broker_id);
        let known = known.ok_or(ControllerError::UnknownBroker { broker_id })?;
        if known.directories.contains(&directory_id) {
            return Ok(());
        }
        let directories: Vec<_> = known.directories.iter().map(ToString::to_string).collect();
        Err(ControllerError::VoterNotFound(format!(
            "Broker {broker_id} has the directory {}, not {directory_id}.",
            directories.join(", ")
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::controller_test::{ControllerTest, directory};

    fn voters(test: &ControllerTest) -> Vec<i32> {
        let members = test.image.wanted_members();
        members.iter().filter(|member| member.may_vote).map(|member| member.broker_id.0).collect()
    }

    #[test]
    fn a_removed_voter_votes_only_after_it_was_added_again() {
        let mut test = ControllerTest::with_brokers(1);
        test.join(2, 1, 0).expect("a lawful registration");
        test.join(3, 1, 0).expect("a lawful registration");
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
    fn the_last_voter_an_unknown_one_and_one_with_another_directory_stay_as_they_are() {
        let mut test = ControllerTest::with_brokers(1);
        let last = "Broker 1 is the last one that may vote on the metadata. Add another voter \
                    first.";
        let remove = |test: &ControllerTest, id, directory_id| {
            let planned = test.controller.remove_voter(BrokerId(id), directory_id);
            assert_eq!(planned.records, []);
            planned.response.expect_err("a refusal").to_string()
        };
        assert_eq!(remove(&test, 1, directory(1, 0)), last, "a node that is alone");
        test.join(2, 1, 0).expect("a lawful registration");
        let planned = test.controller.remove_voter(BrokerId(2), directory(2, 0));
        test.play(planned).expect("another may vote");
        assert_eq!(remove(&test, 1, directory(1, 0)), last);
        assert_eq!(remove(&test, 9, directory(9, 0)), "Broker 9 is not registered.");
        let [old, new] = [0, 1].map(|disk| directory(1, disk));
        let text = format!("Broker 1 has the directory {old}, not {new}.");
        assert_eq!(remove(&test, 1, new), text);
    }

    #[test]
    fn ticks_get_one_length_once_there_are_several_nodes() {
        let mut test = ControllerTest::with_brokers(1);
        assert_eq!(test.controller.set_tick_length(20).records, []);
        test.join(2, 1, 0).expect("a lawful registration");
        for (tick_ms, records) in [(20, 1), (20, 0), (40, 1)] {
            let planned = test.controller.set_tick_length(tick_ms);
            assert_eq!(planned.records.len(), records);
            test.play(planned);
            assert_eq!(test.image.cluster().tick_ms(), Some(tick_ms));
        }
    }
}
