//! Reads the source's ACLs, quotas and SCRAM users.

use kafka_protocol::messages::{
    DescribeClientQuotasRequest, DescribeUserScramCredentialsRequest,
    create_acls_request::AclCreation, describe_acls_response::DescribeAclsResource,
    describe_client_quotas_response::EntryData,
};
use tidelog_broker::mirror::SourceAccess;
use tidelog_protocol::acl_messages::{from_creation, to_describe_request};
use tidelog_types::{
    ErrorCode,
    acl::Network,
    acl_filter::AclFilter,
    client_quota::{QuotaEntity, QuotaKind, QuotaValue},
};

use super::{
    Result,
    connection::{check, error, malformed},
    session::Session,
};

/// The most bytes of names in all ACLs and quotas. A response shares a name among its entries.
const NAME_BYTES_MAX: usize = 64 << 20;

/// Without `needs_authorizer`, a source that has none has no ACLs.
pub(super) async fn read(session: &mut Session, needs_authorizer: bool) -> Result<SourceAccess> {
    let (broker, mut access) = (session.any_broker().await?, SourceAccess::default());
    let acls = broker.call(&to_describe_request(&AclFilter::default())).await?;
    if acls.error_code != ErrorCode::SecurityDisabled.code() {
        check(acls.error_code, "Describe", "the cluster")?;
    } else if needs_authorizer {
        return Err(error("the source has no authorizer; use the mirror without --acls"));
    }
    let quotas = broker.call(&DescribeClientQuotasRequest::default()).await?;
    check(quotas.error_code, "DescribeConfigs", "the cluster")?;
    let quotas = quotas.entries.unwrap_or_default();

    let of_acls = acls.resources.iter().map(|it| it.resource_name.len() * it.acls.len());
    let of_quotas = quotas.iter().map(|entry| {
        let names = entry.entity.iter().filter_map(|it| it.entity_name.as_ref());
        names.map(|name| name.len()).sum::<usize>() * entry.values.len()
    });
    if of_acls.chain(of_quotas).sum::<usize>() > NAME_BYTES_MAX {
        return Err(malformed(format!(
            "ACLs and quotas whose names total more than {NAME_BYTES_MAX} bytes"
        )));
    }
    acls.resources.iter().for_each(|resource| add_acls(&mut access, resource));
    quotas.iter().for_each(|entry| add_quotas(&mut access, entry));

    // The users only serve a warning, so the source may deny or lack the request.
    if broker.version::<DescribeUserScramCredentialsRequest>().is_ok() {
        let request = DescribeUserScramCredentialsRequest::default().with_users(None);
        let users = broker.call(&request).await?.results;
        let users = users.iter().filter(|user| user.error_code == 0);
        access.scram_users = users.map(|it| it.user.to_string()).collect();
    }
    Ok(access)
}

fn add_acls(access: &mut SourceAccess, resource: &DescribeAclsResource) {
    for entry in &resource.acls {
        let creation = AclCreation::default()
            .with_resource_type(resource.resource_type)
            .with_resource_pattern_type(resource.pattern_type)
            .with_resource_name(resource.resource_name.clone())
            .with_principal(entry.principal.clone())
            .with_host(entry.host.clone())
            .with_operation(entry.operation)
            .with_permission_type(entry.permission_type);
        let is_host = !entry.host.contains('/') || Network::parse(&entry.host).is_some();
        let acl = from_creation(&creation).map_err(|cause| cause.to_string());
        match acl
            .and_then(|acl| is_host.then_some(acl).ok_or(format!("{} is no network", entry.host)))
        {
            Ok(acl) => drop(access.acls.insert(acl)),
            Err(cause) => {
                let (principal, name) = (&entry.principal, &resource.resource_name);
                access.unsupported.push(error(format!("{principal} on {name} ({cause})")).0);
            }
        }
    }
}

fn add_quotas(access: &mut SourceAccess, entry: &EntryData) {
    let parts = entry.entity.iter().map(|it| (it.entity_type.as_str(), it.entity_name.as_deref()));
    let entity = match QuotaEntity::from_components(parts) {
        Ok(entity) => entity,
        Err(cause) => return access.unsupported.push(error(format!("a quota ({cause})")).0),
    };
    for quota in &entry.values {
        match QuotaKind::from_key(&quota.key).zip(QuotaValue::new(quota.value)) {
            Some((kind, value)) => drop(access.quotas.insert((entity.clone(), kind), value)),
            None => {
                let text = format!("{}={} for {entity}", quota.key, quota.value);
                access.unsupported.push(error(text).0);
            }
        }
    }
}
