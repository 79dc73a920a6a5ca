//! Tests the store's settings, and the client against a directory and scripted HTTP servers.

use std::{
    ffi::OsString,
    fs::{self, File},
    io::{self, BufRead as _, BufReader, Read as _, Write as _},
    iter,
    net::{TcpListener, TcpStream},
    sync::mpsc::{Receiver, sync_channel},
    thread,
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use futures_util::future::join_all;
use object_store::aws::AmazonS3ConfigKey as Key;
use tidelog_broker::{
    NodeSettings,
    remote_store::{Listing, ObjectStore as _, StoreError},
};
use tidelog_journal::env::os_file_system::StdFileSystem;
use tokio::task::spawn_blocking;

use super::{location::*, s3::*, stalls::Wait, *};

const INSTANCE_CREDENTIALS: &str = CLOUD.instance_credentials;
pub const SECRET: &str = "hunter2";
const KEYS: [(&str, &str); 2] = [(KEY_ID, "id"), (SECRET_KEY, SECRET)];
const TIMEOUT: Duration = Duration::from_secs(60);
const STALL_TIMEOUT: Duration = Duration::from_secs(2);
pub const OK_HEAD: &str = "HTTP/1.1 200 OK\r\nconnection: close\r\netag: 1\r\n";

/// Reads settings, and variables, whose names have no dot.
pub fn read(given: &[(&str, &str)]) -> Result<Option<StoreLocation>, Vec<Problem>> {
    let (mut settings, mut variables) = (NodeSettings::default(), Vec::new());
    for (key, value) in given {
        match !key.contains('.') {
            true => variables.push((OsString::from(key), OsString::from(value))),
            false => settings.set(key, value).unwrap(),
        }
    }
    StoreLocation::read(&settings.broker, &variables)
}

fn s3_client(endpoint: &str, credentials: &[(&str, &str)]) -> StoreClient {
    let given = [&[(URL, "s3://bucket/path"), (ENDPOINT, endpoint)], credentials].concat();
    StoreClient::new(read(&given).unwrap().unwrap())
}

fn impatient_client(endpoint: &str) -> StoreClient {
    let given = [(URL, "s3://bucket/path"), (ENDPOINT, endpoint), KEYS[0], KEYS[1]];
    StoreClient::with_stall_timeout(read(&given).unwrap().unwrap(), STALL_TIMEOUT)
}

/// Starts a server that calls `serve` with each request's head, on a new thread. Returns its URL.
pub fn threaded_server(serve: fn(Vec<String>, BufReader<TcpStream>) -> io::Result<()>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    thread::spawn(move || {
        for mut connection in listener.incoming().flatten().map(BufReader::new) {
            thread::spawn(move || {
                let lines = connection.by_ref().lines().map_while(Result::ok);
                serve(lines.take_while(|line| !line.is_empty()).collect(), connection)
            });
        }
    });
    url
}

/// Starts a server that sends every request this response. Returns its URL, and each request's
/// connection and first line. Without a response, it keeps the client waiting.
pub fn server(response: Option<(u16, String)>) -> (String, Receiver<(TcpStream, String)>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let (sender, requests) = sync_channel(100);
    thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
            if let Some((status, body)) = &response {
                let headers = format!("connection: close\r\ncontent-length: {}", body.len());
                let _ = write!(stream, "HTTP/1.1 {status} X\r\n{headers}\r\n\r\n{body}");
            }
            let _ = sender.send((stream, head.into_iter().next().unwrap_or_default()));
        }
    });
    (url, requests)
}

#[test]
fn each_mistake_in_the_settings_is_named_without_a_secret() {
    let bucket = (URL, "s3://bucket");
    let with_keys = |setting| vec![bucket, KEYS[0], KEYS[1], setting];
    for (given, key, expected) in [
        (vec![(URL, "/mnt/store")], URL, "expected s3://bucket/path, az://"),
        (vec![(URL, "file://store")], URL, "three slashes"),
        (vec![(URL, "https://id:hunter2@host/bucket")], URL, "a server's URL goes in"),
        (with_keys((URL, "s3://id:hunter2@bucket")), URL, "must not have credentials"),
        (with_keys((URL, "s3://bucket?secret=hunter2")), URL, "must not have options"),
        (with_keys((URL, "s3://host:9000/bucket")), URL, "expected a bucket's name"),
        (with_keys((URL, "s3://")), URL, "expected a bucket's name"),
        (with_keys((URL, "s3://bucket/a/../b")), URL, "the path must not"),
        (with_keys((ENDPOINT, "host:9000")), ENDPOINT, "expected a URL"),
        (with_keys((ENDPOINT, "http://host:99999")), ENDPOINT, "expected a URL"),
        (with_keys((ENDPOINT, "http://id:hunter2@host")), ENDPOINT, "must not have credentials"),
        (with_keys(("AWS_ENDPOINT_URL", "ftp://host")), ENDPOINT, "expected a URL"),
        (with_keys((REGION, "eu west")), REGION, "expected a name"),
        (with_keys((KEY_ID, "id\nhunter2")), KEY_ID, "expected one word"),
        (vec![bucket, KEYS[0]], KEY_ID, "is set without remote.storage.s3.secret.access.key"),
        (vec![bucket, KEYS[1], ("AWS_ACCESS_KEY_ID", "id")], SECRET_KEY, "is set without"),
        (vec![bucket, ("AWS_SECRET_ACCESS_KEY", SECRET)], URL, "only one of AWS_ACCESS_KEY_ID"),
        (vec![bucket], URL, "there are no credentials"),
        (vec![bucket, ("AWS_ACCESS_KEY_ID", ""), ("AWS_ROLE_ARN", "a")], URL, "no credentials"),
    ] {
        let problems = read(&given).unwrap_err();
        let [(found, text)] = &problems[..] else { panic!("{given:?}: {problems:?}") };
        assert!(*found == key && text.contains(expected), "{given:?}: {found}: {text}");
        assert!(!text.contains(SECRET), "{text}");
    }
}

#[test]
fn settings_override_variables_and_do_not_take_their_session_token() {
    let variables = [
        (URL, "s3://bucket/a/b/"),
        ("AWS_ENDPOINT_URL_S3", "https://variable"),
        ("AWS_ENDPOINT_URL", "https://general"),
        ("AWS_ACCESS_KEY_ID", "other"),
        ("AWS_SECRET_ACCESS_KEY", "secret\n"),
        ("AWS_SESSION_TOKEN", "token"),
    ];
    let settings = [(ENDPOINT, "http://[::1]:9000"), KEYS[0], KEYS[1]];
    let (id, secret) = (Key::AccessKeyId, Key::SecretAccessKey);
    for (more, endpoint, expected) in [
        (
            &[][..],
            "https://variable",
            vec![(id, "other"), (secret, "secret"), (Key::Token, "token")],
        ),
        (&settings, "http://[::1]:9000", vec![(id, "id"), (secret, SECRET)]),
    ] {
        let Ok(Some(StoreLocation::Bucket(bucket))) = read(&[&variables, more].concat()) else {
            panic!("{more:?} is valid")
        };
        let CloudOptions::S3(options) = &bucket.access.options else { panic!("{bucket:?}") };
        let options = Vec::from_iter(options.0.iter().map(|(key, it)| (*key, it.expose())));
        assert_eq!((bucket.access.endpoint.as_deref(), options), (Some(endpoint), expected));
        assert_eq!((bucket.name.as_str(), bucket.folder.as_ref()), ("bucket", "a/b"));
    }
}

#[test]
fn a_cluster_member_has_no_default_store_unless_it_used_one_as_a_standalone_node() {
    let dir = tempfile::tempdir().unwrap();
    let marker = StandaloneMarker::read(&StdFileSystem, dir.path()).unwrap();
    let has_store = |marker| parts(None, dir.path(), marker).is_some_and(|it| it.is_in_data_dir);
    assert_eq!([Some(marker), None].map(has_store), [true, false]);
    fs::create_dir(dir.path().join(DEFAULT_FOLDER)).expect("no request has created it");
    assert!(has_store(None));
}

#[tokio::test]
async fn a_directory_stores_lists_copies_and_deletes_objects() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join(DEFAULT_FOLDER);
    let store = StoreClient::new(StoreLocation::Directory { path: path.clone(), is_default: true });
    assert_eq!(store.put("a/b/one", vec!["hel".into(), "lo".into()]).await, Ok(()));
    assert_eq!(store.create("a/two", "x".into()).await, Ok(()));
    assert_eq!(store.create("a/two", "y".into()).await, Err(StoreError::AlreadyExists));
    assert_eq!(store.copy("a/b/one", "c/d/one").await, Ok(()));
    assert_eq!(store.copy("a/none", "c/none").await, Err(StoreError::NotFound));
    for (range, expected) in
        [(None, "hello"), (Some(1..3), "el"), (Some(3..9), "lo"), (Some(5..9), "")]
    {
        assert_eq!(store.get("c/d/one", range).await, Ok(Bytes::from(expected)));
    }
    assert_eq!(store.get("a/none", None).await, Err(StoreError::NotFound));
    assert!(matches!(store.get("../outside", None).await, Err(StoreError::Failed(_))));

    let [old, new] = ["a/old#1", "a/new#1"].map(|name| path.join(name));
    File::create(&old).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
    File::create(&new).unwrap();
    let listing = Listing { objects: vec![("two".into(), 1)], folders: vec!["b".into()] };
    assert_eq!(store.list("a").await, Ok(listing));
    assert_eq!([old.exists(), new.exists()], [false, true], "only abandoned uploads are removed");

    assert_eq!(store.delete(vec!["c/none".into(), "c/d/one".into()]).await, Ok(()));
    assert_eq!(store.list("c").await, Ok(Listing::default()));
    assert_eq!(store.list("").await.unwrap().folders, ["a"]);
}

#[tokio::test]
async fn a_missing_configured_directory_is_a_failure_and_is_not_created() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("unmounted");
    let url = format!("file://{}", path.display());
    let store = StoreClient::new(read(&[(URL, &url)]).unwrap().unwrap());
    let expected = Err(StoreError::Failed(format!(
        "cannot use the directory {}: No such file or directory (os error 2); create or mount it, \
         or change remote.storage.url",
        path.display()
    )));
    assert_eq!(store.get("a", None).await.map(drop), expected);
    assert_eq!(store.list("").await.map(drop), expected);
    assert_eq!(store.put("a", Vec::new()).await, expected);
    assert!(!path.exists());
}

#[tokio::test]
async fn an_error_of_s3_names_its_cause_and_quotes_nothing_but_its_code() {
    for (status, code, attempts, expected) in [
        (404, "NoSuchKey", 1, "it is missing"),
        (404, "NoSuchBucket", 1, "the bucket bucket doesn't exist; create it, or change remote."),
        (404, "", 1, "responded 404: this is not an S3 response; check remote.storage.s3.end"),
        (403, "InvalidAccessKeyId", 1, "the access key is unknown; check remote.storage.s3.acc"),
        (403, "SignatureDoesNotMatch", 1, "the secret key is wrong"),
        (403, "AccessDenied", 1, "responded 403 AccessDenied: access is denied"),
        (301, "PermanentRedirect", 1, "in another region; set remote.storage.s3.region"),
        (503, "SlowDown", 4, "the store throttles requests"),
        (500, "InternalError", 4, "check the store's health"),
    ] {
        let body = format!("<Error><Code>{code}</Code><Message>{SECRET}</Message></Error>");
        let (url, requests) = server(Some((status, body)));
        let error = s3_client(&url, &KEYS).get("a", None).await.unwrap_err().to_string();
        assert!(error.contains(expected) && !error.contains(SECRET), "{code}: {error}");
        for _ in 0..attempts {
            assert_eq!(requests.recv_timeout(TIMEOUT).unwrap().1, "GET /bucket/path/a HTTP/1.1");
        }
        assert!(requests.try_recv().is_err(), "{code}: more than {attempts} attempts");
    }
}

#[tokio::test]
async fn only_a_failed_precondition_means_that_an_object_exists() {
    for (status, exists) in [(412, true), (409, false)] {
        let (url, _requests) = server(Some((status, String::new())));
        let error = s3_client(&url, &KEYS).create("a", Bytes::new()).await.unwrap_err();
        assert_eq!(error == StoreError::AlreadyExists, exists, "{error}");
    }
}

#[tokio::test]
async fn a_refused_connection_names_the_endpoint() {
    let unused = tokio::net::TcpSocket::new_v4().unwrap();
    unused.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let url = format!("http://{}", unused.local_addr().unwrap());
    let expected = format!(
        "no response from {url}: Connection refused (os error 111); check the store and {ENDPOINT}"
    );
    assert_eq!(s3_client(&url, &KEYS).list("").await, Err(StoreError::Failed(expected)));
}

#[tokio::test]
async fn a_dropped_request_closes_its_connection() {
    let (url, requests) = server(None);
    let store = s3_client(&url, &KEYS);
    let received = spawn_blocking(move || requests.recv_timeout(TIMEOUT).unwrap());
    let (mut connection, _) = tokio::select! {
        result = store.get("a", None) => panic!("the server never responds: {result:?}"),
        request = received => request.unwrap(),
    };
    // This ends before the request's own timeout would close the connection.
    connection.set_read_timeout(Some(Duration::from_secs(25))).unwrap();
    assert_eq!(connection.read(&mut [0]).unwrap(), 0);
}

#[tokio::test]
async fn instance_credentials_are_requested_only_without_an_access_key() {
    let (bucket, _requests) = server(Some((404, "<Code>NoSuchKey</Code>".to_owned())));
    let (metadata, requests) = server(Some((400, SECRET.to_owned())));
    let role = [(INSTANCE_CREDENTIALS, "true"), ("AWS_METADATA_ENDPOINT", metadata.as_str())];
    let result = s3_client(&bucket, &[role, KEYS].concat()).get("a", None).await;
    assert!(result == Err(StoreError::NotFound) && requests.try_recv().is_err(), "{result:?}");
    let error = s3_client(&bucket, &role).get("a", None).await.unwrap_err().to_string();
    let expected = format!("cannot get the credentials of a role ({INSTANCE_CREDENTIALS}): 400;");
    assert!(error.starts_with(&expected), "{error}");
}

#[test]
fn only_a_wait_without_progress_has_a_limit_and_it_allows_for_unseen_bytes() {
    let seconds = Duration::from_secs;
    for (wait, requests, expected) in [
        (Wait::Response, 1, seconds(30)),
        (Wait::Response, 64, seconds(30)),
        (Wait::Socket, 1, Duration::MAX),
        (Wait::Unseen(100), 64, seconds(30)),
        (Wait::Unseen(4 << 20), 1, seconds(46)),
        (Wait::Unseen(16 << 20), 8, seconds(542)),
    ] {
        assert_eq!(wait.limit(seconds(30), requests), expected, "{wait:?} of {requests}");
    }
}

#[tokio::test]
async fn slow_transfers_and_those_that_wait_for_them_outlast_the_stall_timeout() {
    const STEPS: usize = 30;
    const UPLOAD_STEP_BYTES: usize = 512 << 10;
    let url = threaded_server(|head, mut connection| {
        let (is_upload, is_slow) = (head[0].starts_with("PUT"), head[0].contains("slow"));
        let length = if is_upload { 0 } else { STEPS };
        let response = format!("{OK_HEAD}content-length: {length}\r\n\r\n");
        if !is_upload {
            connection.get_mut().write_all(response.as_bytes())?;
        }
        for _ in 0..STEPS {
            thread::sleep(STALL_TIMEOUT / 20 * u32::from(is_slow)); // the link's rate
            match is_upload {
                true => connection.read_exact(&mut vec![0; UPLOAD_STEP_BYTES])?,
                false => connection.get_mut().write_all(b"x")?,
            }
        }
        if is_upload { connection.get_mut().write_all(response.as_bytes()) } else { Ok(()) }
    });
    let store = impatient_client(&url);
    let upload = store.put("slow", vec![vec![0; UPLOAD_STEP_BYTES].into(); STEPS]);
    let keys = iter::repeat_n("slow", BUCKET_REQUESTS_MAX - 1).chain(["queued"]);
    let reads = join_all(keys.map(|key| store.get(key, None)));
    let expected = vec![Ok(Bytes::from("x".repeat(STEPS))); BUCKET_REQUESTS_MAX];
    assert_eq!(tokio::join!(upload, reads), (Ok(()), expected));
}

#[tokio::test]
async fn a_request_that_stalls_at_any_point_fails() {
    let url = threaded_server(|head, mut connection| {
        if head[0].contains("half") {
            write!(connection.get_mut(), "{OK_HEAD}content-length: 2\r\n\r\nx")?;
        }
        connection.read_to_end(&mut Vec::new()).map(drop)
    });
    let store = impatient_client(&url);
    let read = async |key| store.get(key, None).await.map(drop);
    let write = store.put("a", vec!["hel".into(), "lo".into()]);
    let all =
        async { tokio::join!(read("a"), read("half"), write, store.delete(vec!["a".into()])) };
    let results = tokio::time::timeout(TIMEOUT, all).await.unwrap();
    let text = format!("{url} hangs or is too slow: no progress in {STALL_TIMEOUT:?}");
    assert_eq!(<[_; 4]>::from(results).to_vec(), vec![Err(StoreError::Failed(text)); 4]);
}

#[tokio::test]
async fn status_200_counts_only_with_a_complete_body_without_an_error() {
    let error = |code| format!("<Error><Key>b</Key><Code>{code}</Code><Message/></Error>");
    let listing = |inner| format!("<?xml version=\"1.0\"?>\n<ListBucketResult>{inner}");
    let deleted = |inner: &str| format!("<DeleteResult><Deleted><Key>a</Key></Deleted>{inner}");
    let (invalid, denied) = (Some("incomplete or invalid"), Some("200 AccessDenied: access is de"));
    let cases = [
        ("list", listing("<IsTruncated>false</IsTruncated></ListBucketResult>"), None),
        ("list", "<ListBucketResult/>".to_owned(), None),
        ("list", error("InternalError"), Some("responded 200 InternalError: check the store's")),
        ("list", listing("<IsTruncated>true</IsTruncated></ListBucketResult>"), invalid),
        (
            "list",
            listing("<IsTruncated>true</IsTruncated><NextContinuationToken/></ListBucketResult>"),
            invalid,
        ),
        ("list", listing("<IsTruncated>false</IsTruncated>"), invalid),
        ("list", "<html><body>Please log in</body></html>".to_owned(), invalid),
        ("list", String::new(), invalid),
        ("copy", " <CopyObjectResult><ETag>1</ETag></CopyObjectResult>".to_owned(), None),
        ("copy", "<CopyObjectResult><ETag>".to_owned(), invalid),
        ("copy", "  ".to_owned(), invalid),
        ("copy", error("AccessDenied"), denied),
        ("delete", deleted("</DeleteResult>"), None),
        ("delete", deleted(""), invalid),
        ("delete", deleted(&(error("AccessDenied") + "</DeleteResult>")), denied),
        (
            "delete",
            deleted(&(error("Locked").replace(">b<", ">c<") + "</DeleteResult>")),
            Some("200 Locked"),
        ),
        ("get", "<records".to_owned(), None),
        ("get", error("AccessDenied"), denied),
    ];
    let wrong = join_all(cases.into_iter().map(async |(request, body, expected)| {
        let (url, _requests) = server(Some((200, body.clone())));
        let store = s3_client(&url, &KEYS);
        let result = match request {
            "list" => store.list("a").await.map(drop),
            "copy" => store.copy("a", "b").await,
            "delete" => store.delete(vec!["a".into(), "b".into()]).await,
            _ => store.get("a", None).await.map(drop),
        };
        let is_right = match (&result, expected) {
            (Err(StoreError::DeleteDenied(text)), Some(expected)) if request == "delete" => {
                text.contains(expected)
            }
            (Err(StoreError::Failed(text)), Some(expected)) => text.contains(expected),
            (result, expected) => result.is_ok() && expected.is_none(),
        };
        (!is_right).then(|| format!("{request} with {body:?}: {result:?}"))
    }));
    assert_eq!(Vec::from_iter(wrong.await.into_iter().flatten()), [""; 0]);
}

#[tokio::test]
async fn a_listing_continues_with_its_token() {
    let url = threaded_server(|head, mut connection| {
        let (name, end) = match head[0].contains("continuation-token=next") {
            true => ("two", "false</IsTruncated>"),
            false => {
                ("one", "true</IsTruncated><NextContinuationToken>next</NextContinuationToken>")
            }
        };
        let folder = format!("<CommonPrefixes><Prefix>path/{name}/</Prefix></CommonPrefixes>");
        let body = format!("<ListBucketResult>{folder}<IsTruncated>{end}</ListBucketResult>");
        write!(connection.get_mut(), "{OK_HEAD}\r\n{body}")
    });
    assert_eq!(s3_client(&url, &KEYS).list("").await.unwrap().folders, ["one", "two"]);
}

#[tokio::test]
async fn a_directory_with_an_entry_that_cannot_be_examined_has_no_listing() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_owned();
    std::os::unix::fs::symlink("hold", path.join("hold")).unwrap();
    let store = StoreClient::new(StoreLocation::Directory { path, is_default: false });
    let listed = store.list("").await;
    assert!(matches!(listed, Err(StoreError::Failed(_))), "{listed:?}");
}

#[tokio::test]
async fn every_write_has_the_checksum_that_object_lock_requires() {
    let url = threaded_server(|head, mut connection| {
        connection.read_exact(&mut [0; 5])?;
        let checksum = "x-amz-checksum-sha256: LPJNul+wow4m6DsqxbninhsWHlwfp0JecwQzYpOLmCQ=";
        let has_checksum = head.iter().any(|line| line == checksum);
        let status = if has_checksum { OK_HEAD } else { "HTTP/1.1 400 X\r\n" };
        write!(connection.get_mut(), "{status}content-length: 0\r\n\r\n")
    });
    let store = s3_client(&url, &KEYS);
    assert_eq!(store.put("a", vec!["hel".into(), "lo".into()]).await, Ok(()));
    assert_eq!(store.create("a", "hello".into()).await, Ok(()));
}
