//! Tests the settings of Azure and Google, and responses that Azurite and the stand-in never send.

use std::{
    fs,
    io::{Read as _, Write as _},
    sync::atomic::{AtomicUsize, Ordering},
};

use bytes::Bytes;
use tidelog_broker::remote_store::{ObjectStore as _, StoreError};

use super::{
    azure::{self, ACCOUNT, ACCOUNT_KEY},
    client::StoreClient,
    google,
    location::URL,
    responses::{BadResponse, Expected, check},
    tests::{OK_HEAD, SECRET, read, server, threaded_server},
};

const AZURE: [(&str, &str); 2] = [(URL, "az://container/path"), (ACCOUNT, "account")];
const KEY: (&str, &str) = ("AZURE_STORAGE_KEY", "a2V5\n");
const BLOB_HEADERS: &str = "last-modified: Tue, 01 Dec 2026 00:00:00 GMT\r\ncontent-length: 0\r\n";

fn azure_client(endpoint: &str, credentials: &[(&str, &str)]) -> StoreClient {
    let given = [&AZURE[..], &[(azure::CLOUD.endpoint, endpoint)], credentials].concat();
    StoreClient::new(read(&given).unwrap().unwrap())
}

#[test]
fn each_mistake_in_the_settings_is_named_without_a_secret() {
    let azure = |more: &[_]| [&AZURE[..], more].concat();
    let (bucket, endpoint) = ((URL, "gs://bucket"), azure::CLOUD.endpoint);
    for (given, key, expected) in [
        (vec![AZURE[0], KEY], URL, "(AZURE_STORAGE_ACCOUNT): expected the storage account's"),
        (azure(&[KEY, (ACCOUNT, "a.example.com/")]), ACCOUNT, "lower-case letters and digits"),
        (azure(&[(ACCOUNT_KEY, "AccountKey=hunter2;")]), ACCOUNT_KEY, "not a connection string"),
        (azure(&[KEY, (URL, "az://hunter2@a.example.com")]), URL, "credentials or a host"),
        (azure(&[KEY, (URL, "az://")]), URL, "expected a container's name after az://"),
        (azure(&[KEY, (endpoint, "https://a/?sig=hunter2")]), endpoint, "expected a URL"),
        (azure(&[KEY, (endpoint, "http://1.2.3.999")]), endpoint, "expected a URL"),
        (azure(&[]), URL, "no credentials for the container"),
        (azure(&[("AZURE_CLIENT_ID", "a"), ("AZURE_USE_AZURE_CLI", "1")]), URL, "no credentials"),
        (vec![bucket], URL, "or remote.storage.gcs.instance.credentials=true"),
        (vec![bucket, (google::KEY, "/hunter2.json")], google::KEY, "a file's path goes in"),
        (vec![bucket, (google::KEY, r#"{"private_key": "hunter2"}"#)], google::KEY, "JSON text"),
    ] {
        let problems = read(&given).unwrap_err();
        let [(found, text)] = &problems[..] else { panic!("{given:?}: {problems:?}") };
        assert!(*found == key && text.contains(expected), "{given:?}: {found}: {text}");
        assert!(!text.contains(SECRET), "{text}");
    }
}

#[test]
fn googles_credentials_are_refused_if_they_cannot_work_or_would_replace_the_machines() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join(google::LOGIN_FILE);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    let file = (google::FILE_VARIABLE, path.to_str().unwrap());
    let machine = (google::CLOUD.instance_credentials, "true");
    let key = (google::KEY, r#"{"client_email": "", "private_key": "", "private_key_id": ""}"#);
    let common = [(URL, "gs://bucket"), ("HOME", dir.path().to_str().unwrap())];
    read(&[&common[..], &[machine]].concat()).unwrap();
    for (kind, given, expected) in [
        ("authorized_user", vec![machine], Some("would replace the machine's")),
        ("authorized_user", vec![machine, file], None),
        ("external_account", vec![file], Some("of the type external_account")),
        ("external_account", vec![machine, file, key], None),
    ] {
        fs::write(&path, format!(r#"{{"type": "{kind}"}}"#)).unwrap();
        match (read(&[&common[..], &given].concat()), expected) {
            (Ok(_), None) => {}
            (Err(problems), Some(text)) if problems[0].1.contains(text) => {}
            (result, _) => panic!("{kind}, {given:?}: {result:?}"),
        }
    }
}

#[tokio::test]
async fn a_file_without_googles_key_is_named_and_not_quoted() {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, r#"{"type": "hunter2"}"#).unwrap();
    let (url, _requests) = server(None);
    let path = (google::FILE_VARIABLE, file.path().to_str().unwrap());
    let given = [(URL, "gs://bucket"), (google::CLOUD.endpoint, &url), path];
    let error = StoreClient::new(read(&given).unwrap().unwrap()).list("").await.unwrap_err();
    let error = error.to_string();
    assert!(error.contains(google::FILE_VARIABLE) && !error.contains(SECRET), "{error}");
}

#[tokio::test]
async fn an_error_of_azure_names_its_cause_and_only_an_existing_blob_counts_as_one() {
    for (status, code, expected) in [
        (409, "BlobAlreadyExists", "it exists already"),
        (412, "ConditionNotMet", "it exists already"),
        (409, "ContainerBeingDeleted", "responded 409 ContainerBeingDeleted"),
        (404, "ContainerNotFound", "the container container doesn't exist"),
        (404, "", "check remote.storage.url and remote.storage.azure.endpoint"),
        (403, "AuthenticationFailed", "the login failed; check remote.storage.azure.account.key"),
        (403, "AuthorizationPermissionMismatch", "access is denied"),
        (503, "ServerBusy", "the store throttles requests"),
    ] {
        let body = format!("\u{feff}<Error><Code>{code}</Code><Message>{SECRET}</Message></Error>");
        let (url, _requests) = server(Some((status, body)));
        let error = azure_client(&url, &[KEY]).create("a", Bytes::new()).await.unwrap_err();
        let error = error.to_string();
        assert!(error.contains(expected) && !error.contains(SECRET), "{code}: {error}");
    }
}

#[tokio::test]
async fn an_immutable_blob_is_locked_for_writes_and_in_a_batch_of_deletes() {
    for (code, is_locked) in [
        ("BlobImmutableDueToPolicy", true),
        ("BlobImmutableDueToLegalHold", true),
        ("SnapshotsPresent", false),
    ] {
        let error = format!("<Error><Code>{code}</Code></Error>");
        let batch = format!("--b\r\nContent-ID: 0\r\n\r\nHTTP/1.1 409 X\r\n\r\n{error}\r\n--b--");
        let (url, _requests) = server(Some((409, error)));
        let written = azure_client(&url, &[KEY]).create("a", Bytes::new()).await;
        let (url, _requests) = server(Some((202, batch)));
        let deleted = azure_client(&url, &[KEY]).delete(vec!["a".to_owned()]).await;
        for error in [written, deleted].map(Result::unwrap_err) {
            assert_eq!(matches!(error, StoreError::Locked(_)), is_locked, "{code}: {error}");
        }
    }
}

#[tokio::test]
async fn a_listing_of_azure_counts_only_if_it_is_whole() {
    let start = "\u{feff}<?xml version=\"1.0\"?><EnumerationResults><Blobs/>";
    for (body, is_whole) in [
        (format!("{start}<NextMarker/></EnumerationResults>"), true),
        (start.to_owned(), false),
        ("<html><Blobs/></html>".to_owned(), false),
    ] {
        let (url, _requests) = server(Some((200, body.clone())));
        assert_eq!(azure_client(&url, &[KEY]).list("").await.is_ok(), is_whole, "{body}");
    }
}

#[test]
fn a_batch_counts_only_if_each_object_is_gone() {
    let part =
        |id: &str, status: &str| format!("--b\r\nContent-ID: {id}\r\n\r\nHTTP/1.1 {status}\r\n");
    let refused = |status, code: &str| Err(BadResponse::Refused { status, code: code.to_owned() });
    for (second, expected) in [
        (part("1", "202 Accepted"), Ok(())),
        (part("<response-b+1>", "204 No Content"), Ok(())),
        (part("1", "404 X\r\n\r\n<Code>BlobNotFound</Code>"), Ok(())),
        (part("1", "404 X\r\n\r\n<Code>ContainerNotFound"), refused(404, "ContainerNotFound")),
        (part("1", "403 Forbidden"), refused(403, "")),
        (part("2", "404 X"), Err(BadResponse::Incomplete)),
        (String::new(), Err(BadResponse::Incomplete)),
    ] {
        let body = part("0", "202 Accepted") + &second;
        assert_eq!(check(Expected::Batch(2), body.as_bytes()), expected, "{second}");
    }
}

#[tokio::test]
async fn a_copy_ends_only_once_azure_has_finished_it_and_no_read_sees_it_before() {
    static CHECKS: AtomicUsize = AtomicUsize::new(0);
    let url = threaded_server(|head, mut connection| {
        let status = match head[0].split(' ').take(2).collect::<Vec<_>>()[..] {
            ["HEAD", "/container/path/failed"] => "failed",
            ["HEAD", _] if CHECKS.fetch_add(1, Ordering::Relaxed) >= 2 => "success",
            _ => "pending",
        };
        write!(connection.get_mut(), "{OK_HEAD}{BLOB_HEADERS}x-ms-copy-status: {status}\r\n\r\n")
    });
    let store = azure_client(&url, &[KEY]);
    assert_eq!((store.copy("a", "b").await, CHECKS.load(Ordering::Relaxed)), (Ok(()), 3));
    for (result, code) in [
        (store.copy("a", "failed").await, "CopyFailed"),
        (store.get("b", None).await.map(drop), "PendingCopyOperation"),
    ] {
        assert!(matches!(&result, Err(StoreError::Failed(it)) if it.contains(code)), "{result:?}");
    }
}

#[tokio::test]
async fn a_pods_workload_identity_is_exchanged_for_azures_token() {
    let url = threaded_server(|head, mut connection| {
        let length = head.iter().find_map(|it| it.strip_prefix("content-length: ")?.parse().ok());
        let mut form = vec![0; length.unwrap_or(0)];
        connection.read_exact(&mut form)?;
        let is_login = head[0].starts_with("POST /tenant/oauth2/v2.0/token")
            && String::from_utf8_lossy(&form).contains("client_assertion=of-the-pod");
        let response = match head.iter().any(|line| line == "authorization: Bearer issued") {
            true => format!("{OK_HEAD}{BLOB_HEADERS}\r\n"),
            false if is_login => {
                format!(r#"{OK_HEAD}{}{{"access_token": "issued", "expires_in": 3600}}"#, "\r\n")
            }
            false => "HTTP/1.1 401 X\r\nconnection: close\r\n\r\n".to_owned(),
        };
        connection.get_mut().write_all(response.as_bytes())
    });
    let (file, authority) = (tempfile::NamedTempFile::new().unwrap(), format!("{url}/"));
    let identity = [
        (azure::CLOUD.instance_credentials, "true"),
        ("AZURE_AUTHORITY_HOST", &authority),
        ("AZURE_CLIENT_ID", "client"),
        ("AZURE_TENANT_ID", "tenant"),
        ("AZURE_FEDERATED_TOKEN_FILE", file.path().to_str().unwrap()),
        ("IDENTITY_ENDPOINT", &url), // no mistake may lead to a metadata service
    ];
    let error = azure_client(&url, &identity).get("a", None).await.unwrap_err().to_string();
    assert!(error.starts_with("cannot get the credentials of a managed identity"), "{error}");
    fs::write(&file, "of-the-pod").unwrap();
    assert_eq!(azure_client(&url, &identity).get("a", None).await, Ok(Bytes::new()));
}
