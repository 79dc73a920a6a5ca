//! The conditions under which a node may register with only one of `process.roles`.

use super::{broker_registration::RegisterBrokerRequest, fencing::format_partitions};
use crate::{Controller, ControllerError, ProcessRole};

impl Controller {
    /// Rejects a controller that would strand its replicas.
    pub(super) fn check_role(
        &self,
        request: &RegisterBrokerRequest,
    ) -> Result<(), ControllerError> {
        // One endpoint is the controller listener.
        let (id, serves_clients) = (request.broker_id, request.endpoints.len() > 1);
        let is_controller = request.only_role == Some(ProcessRole::Controller);
        if is_controller && !serves_clients && self.image.has_replicas(id) {
            let names = Vec::from_iter(self.replicas_on(id).map(|replica| replica.name));
            return Err(ControllerError::InvalidRequest(format!(
                "Node {id} has process.roles=controller and no listener for clients, but still has \
                 replicas of {}. Start it with its client listeners until the replicas have moved.",
                format_partitions(&names)
            )));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use tidelog_balancer::Placement;
    use tidelog_types::BrokerId;

    use super::*;
    use crate::{
        ProcessRole::{Broker, Controller},
        TopicReference, decode_registration, encode_registration,
        test_controller::{ControllerTest, directory, raft_id, registration, topic},
    };

    fn with_role(id: i32, role: ProcessRole) -> RegisterBrokerRequest {
        RegisterBrokerRequest { only_role: Some(role), ..registration(id, 2) }
    }

    fn join(test: &mut ControllerTest, request: &RegisterBrokerRequest) -> Result<(), String> {
        assert_eq!(decode_registration(&encode_registration(request)).as_ref(), Ok(request));
        let planned = test.controller.register_broker(request, &test.own);
        test.play(planned).map_err(|error| error.to_string())?;
        test.unfence(request.broker_id.0).map_err(|error| error.to_string())
    }

    #[test]
    fn a_node_that_becomes_a_controller_serves_its_replicas_until_they_are_gone() {
        let (mut test, id) = (ControllerTest::with_brokers(1), BrokerId(2));
        join(&mut test, &registration(2, 1)).unwrap();
        test.create(&[topic("t", 1, 2)]);
        let mut request = with_role(2, Controller);
        assert!(join(&mut test, &request).unwrap_err().contains("replicas of t-0"));

        request.endpoints.extend(registration(9, 1).endpoints);
        join(&mut test, &request).unwrap();
        let state = |test: &ControllerTest| {
            let image = &test.image;
            let is_listed = image.serves_clients(image.cluster().broker(id).unwrap());
            (image.placement(id), is_listed, image.desired_quorum_members()[1].may_vote)
        };
        assert_eq!(state(&test), (Placement::Draining, true, true));
        test.delete(&[TopicReference::Name("t".to_owned())]);
        assert_eq!(state(&test), (Placement::Cordoned, false, true));
        assert!(test.create(&[topic("u", 1, 2)])[0].result.is_err());
    }

    #[test]
    fn a_broker_gets_no_vote_and_keeps_one_only_until_a_controller_can_take_it() {
        let mut test = ControllerTest::with_brokers(1);
        for id in 2..=4 {
            join(&mut test, &with_role(id, Broker)).unwrap();
        }
        let eligible = |test: &ControllerTest, voters: &[i32]| {
            let voters = Vec::from_iter(voters.iter().map(|id| raft_id(*id, 0)));
            let members = test.image.quorum_members_after(&voters).into_iter();
            Vec::from_iter(members.filter(|it| it.may_vote).map(|it| it.broker_id.0))
        };
        assert_eq!(eligible(&test, &[1]), [1]);
        assert_eq!(eligible(&test, &[1, 3, 4]), [1, 3, 4]);
        join(&mut test, &with_role(5, Controller)).unwrap();
        assert_eq!(eligible(&test, &[1, 3, 4]), [1, 3, 5]);
        assert!(test.controller.add_voter(BrokerId(2), directory(2, 0)).response.is_err());
    }
}
