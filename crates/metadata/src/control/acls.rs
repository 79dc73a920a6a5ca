//! Plans the creation and deletion of ACLs.

use std::collections::BTreeSet;

use tidelog_types::{
    acl::{Acl, CLUSTER_NAME, Network, ResourceType},
    acl_filter::AclFilter,
};

use crate::{Controller, ControllerError, ControllerResult, MetadataRecord};

/// The maximum number of ACLs in a cluster.
pub(super) const ACLS_MAX: usize = 100_000;
/// The maximum length of an ACL's resource name, principal and host together.
const ACL_BYTES_MAX: usize = 2048;
/// The maximum number of ACLs that one request creates or deletes, as in Kafka.
const CHANGES_MAX: usize = 10_000;
/// The maximum number of comparisons of a filter with an ACL in one request. Heartbeats wait while
/// the controller plans.
const COMPARISONS_MAX: usize = 2_000_000;

/// The result for each ACL or filter of a request, or the error that fails them all.
pub type AclResults<T> = Result<Vec<Result<T, ControllerError>>, ControllerError>;

impl Controller {
    /// Plans the creation of ACLs. Creating one that exists succeeds and changes nothing.
    pub fn create_acls(&self, acls: &[Acl]) -> ControllerResult<AclResults<()>> {
        let results: Vec<_> = acls.iter().map(validate).collect();
        let existing = self.image.acls();
        let valid = acls.iter().zip(&results).filter(|(_, result)| result.is_ok());
        let new: BTreeSet<&Acl> =
            valid.map(|(acl, _)| acl).filter(|acl| !existing.contains(acl)).collect();
        let refuse =
            |text| ControllerResult::unchanged(Err(ControllerError::PolicyViolation(text)));
        if new.len() > CHANGES_MAX {
            return refuse(format!("A request can create at most {CHANGES_MAX} ACLs."));
        }
        if existing.count() + new.len() > ACLS_MAX {
            return refuse(format!(
                "A cluster can have at most {ACLS_MAX} ACLs. Replace some with prefixed ACLs."
            ));
        }
        ControllerResult { records: to_records(new, true), response: Ok(results) }
    }

    /// Plans the deletion of the ACLs that match any filter, and returns each filter's matches.
    pub fn delete_acls(&self, filters: &[AclFilter]) -> ControllerResult<AclResults<Vec<Acl>>> {
        let refuse = |text| ControllerResult::unchanged(Err(ControllerError::InvalidRequest(text)));
        let (mut comparisons, mut deleted, mut results) = (0, Vec::new(), Vec::new());
        for filter in filters {
            let candidates = self.image.acls().candidates(filter).inspect(|_| comparisons += 1);
            let matches: Vec<&Acl> = candidates.filter(|acl| filter.matches(acl)).collect();
            if deleted.len() + matches.len() > CHANGES_MAX {
                return refuse(format!(
                    "A request can delete at most {CHANGES_MAX} ACLs. Use narrower filters."
                ));
            }
            if comparisons > COMPARISONS_MAX {
                return refuse("Too many filters. Send fewer in each request.".to_owned());
            }
            results.push(Ok(matches.iter().copied().cloned().collect()));
            deleted.extend(matches);
        }
        let records = to_records(deleted.into_iter().collect(), false);
        ControllerResult { records, response: Ok(results) }
    }
}

fn validate(acl: &Acl) -> Result<(), ControllerError> {
    let bytes = acl.resource_name.len() + acl.principal.as_str().len() + acl.host.len();
    let problem = if acl.resource_type == ResourceType::Cluster && acl.resource_name != CLUSTER_NAME
    {
        format!("The cluster resource must be named {CLUSTER_NAME}.")
    } else if acl.resource_name.is_empty() {
        "The resource name is empty. Use * for all resources.".to_owned()
    } else if bytes > ACL_BYTES_MAX {
        format!(
            "Resource name, principal and host have {bytes} bytes; the limit is {ACL_BYTES_MAX}."
        )
    } else if acl.host.contains('/') && Network::parse(&acl.host).is_none() {
        format!("The host {} is not a network such as 10.0.0.0/8 or 2001:db8::/32.", acl.host)
    } else {
        return Ok(());
    };
    Err(ControllerError::InvalidRequest(problem))
}

fn to_records(acls: BTreeSet<&Acl>, is_present: bool) -> Vec<MetadataRecord> {
    acls.into_iter().map(|acl| MetadataRecord::Acl { acl: acl.clone(), is_present }).collect()
}

#[cfg(test)]
mod tests {
    use tidelog_types::{
        ErrorCode, Principal,
        acl::{AclOperation, AclPermission, PatternType},
    };

    use super::*;
    use crate::test_controller::ControllerTest;

    fn read(topic: impl ToString) -> Acl {
        Acl {
            resource_type: ResourceType::Topic,
            pattern_type: PatternType::Literal,
            resource_name: topic.to_string(),
            principal: Principal::user("ann"),
            host: "*".to_owned(),
            operation: AclOperation::Read,
            permission: AclPermission::Allow,
        }
    }

    fn named(topic: &str) -> AclFilter {
        AclFilter { resource_name: Some(topic.to_owned()), ..AclFilter::default() }
    }

    #[test]
    fn valid_acls_are_created_once_and_invalid_ones_fail_alone() {
        let mut test = ControllerTest::with_brokers(1);
        let cluster = Acl { resource_type: ResourceType::Cluster, ..read("mine") };
        let acls = [read("a"), read(""), read("a"), cluster, read("x".repeat(ACL_BYTES_MAX))];
        let results = test.play(test.controller.create_acls(&acls)).unwrap();
        let codes: Vec<_> = results.into_iter().map(|it| it.map_err(|e| e.error_code())).collect();
        let invalid = Err(ErrorCode::InvalidRequest);
        assert_eq!(codes, [Ok(()), invalid, Ok(()), invalid, invalid]);
        assert_eq!(test.image.acls().iter().collect::<Vec<_>>(), [&read("a")]);
        let again = test.controller.create_acls(&[read("a")]);
        assert_eq!(again, ControllerResult::unchanged(Ok(vec![Ok(())])));
    }

    #[test]
    fn every_filter_reports_its_matches_and_an_acl_is_deleted_once() {
        let mut test = ControllerTest::with_brokers(1);
        test.play(test.controller.create_acls(&[read("a"), read("b")])).unwrap();
        let planned = test.controller.delete_acls(&[named("a"), named("c"), named("a")]);
        assert_eq!(planned.records.len(), 1);
        let expected = vec![Ok(vec![read("a")]), Ok(vec![]), Ok(vec![read("a")])];
        assert_eq!(test.play(planned), Ok(expected));
        assert_eq!(test.image.acls().iter().collect::<Vec<_>>(), [&read("b")]);
    }

    #[test]
    fn a_request_beyond_a_limit_changes_nothing() {
        fn refusal<T>(planned: ControllerResult<AclResults<T>>) -> Option<ErrorCode> {
            planned.response.err().filter(|_| planned.records.is_empty()).map(|e| e.error_code())
        }
        let mut controller = ControllerTest::with_brokers(1).controller;
        let acls: Vec<Acl> = (0..=ACLS_MAX).map(|number| read(format!("{number:06}"))).collect();
        let too_many = controller.create_acls(&acls[..=CHANGES_MAX]);
        assert_eq!(refusal(too_many), Some(ErrorCode::PolicyViolation));
        for chunk in acls.chunks_exact(CHANGES_MAX) {
            controller.replay_all(&controller.create_acls(chunk).records);
        }
        assert_eq!(controller.image().acls().count(), ACLS_MAX);
        let last = controller.create_acls(&acls[ACLS_MAX..]);
        assert_eq!(refusal(last), Some(ErrorCode::PolicyViolation));
        for filters in [vec![AclFilter::default()], vec![named("none"); 21]] {
            assert_eq!(refusal(controller.delete_acls(&filters)), Some(ErrorCode::InvalidRequest));
        }
    }
}
