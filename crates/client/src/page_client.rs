//! Reads HTTP pages, such as those of a node's admin port, with a client's TLS settings and login.

use std::{net::IpAddr, sync::Arc, time::Duration};

use tidelog_security::{sasl::SaslClientConfig, tls};
use ureq::{Agent, http::Uri};

use crate::ClientSecurity;

/// A blocking reader of one server's pages.
///
/// It sends the password or token only after the server has asked for a login, and only over TLS
/// or loopback.
#[derive(Debug)]
pub struct PageClient {
    agent: Agent,
    /// The URL to which paths are appended.
    base_url: String,
    login: Option<Arc<SaslClientConfig>>,
    /// Whether the connection is encrypted or stays on this machine.
    is_private: bool,
    /// Whether the server has asked for a login.
    sends_login: bool,
}

/// The response to a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Page {
    /// The HTTP status code.
    pub status: u16,
    /// The response's headers.
    pub headers: ureq::http::HeaderMap,
    /// The body.
    pub text: String,
}

/// The reason why a page can't be read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PageError {
    /// The client needs other TLS settings, credentials or rights.
    #[error("{0}")]
    Refused(String),
    /// The URL is invalid or the server doesn't respond.
    #[error("{0}")]
    Unreachable(String),
}

impl PageClient {
    /// Creates a client for the pages below `base_url`. `timeout` applies to each request.
    ///
    /// # Errors
    /// If the URL or the TLS settings are invalid.
    pub fn new(
        base_url: &str,
        security: &ClientSecurity,
        timeout: Duration,
    ) -> Result<PageClient, PageError> {
        let uri =
            base_url.parse::<Uri>().map_err(|error| PageError::Unreachable(error.to_string()))?;
        let is_https = uri.scheme_str() == Some("https");
        let tls = is_https.then(|| tls::client_config(&security.tls_settings)).transpose();
        let tls = tls.map_err(|error| PageError::Refused(error.to_string()))?;
        let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
        let is_loopback =
            host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
        Ok(PageClient {
            agent: tls::http_agent(tls, timeout),
            base_url: base_url.to_owned(),
            login: security.sasl.clone(),
            is_private: is_https || is_loopback,
            sends_login: false,
        })
    }

    /// Reads the page at `path`.
    ///
    /// # Errors
    /// If there is no response, or its status is 401 or 403.
    pub fn get(&mut self, path: &str) -> Result<Page, PageError> {
        let mut page = self.request(path)?;
        if page.status == 401 && self.login.is_some() && self.is_private && !self.sends_login {
            self.sends_login = true;
            page = self.request(path)?;
        }
        let reason = match page.status {
            401 if !self.is_private => {
                "the server requires a login: use an https:// URL, so that the credentials are \
                 encrypted"
                    .to_owned()
            }
            401 if !self.sends_login => "login required; pass --command-config FILE".to_owned(),
            401 | 403 => format!("it responds {:?}", page.text.lines().next().unwrap_or_default()),
            _ => return Ok(page),
        };
        Err(PageError::Refused(reason))
    }

    fn request(&self, path: &str) -> Result<Page, PageError> {
        let mut request = self.agent.get(format!("{}{path}", self.base_url));
        if let Some(login) = self.login.as_ref().filter(|_| self.sends_login) {
            let value = login.http_authorization();
            let value = value.map_err(|error| PageError::Refused(error.to_string()))?;
            request = request.header("authorization", value.expose());
        }
        let mut response = request.call().map_err(classify)?;
        let text = response.body_mut().read_to_string().map_err(classify)?;
        Ok(Page { status: response.status().as_u16(), headers: response.headers().clone(), text })
    }
}

fn classify(error: ureq::Error) -> PageError {
    let of_tls = match &error {
        ureq::Error::Io(error) => error.get_ref().and_then(|cause| cause.downcast_ref()),
        _ => None,
    };
    match of_tls.and_then(|error| Some((error, tls::remedy(error)?))) {
        Some((error, remedy)) => PageError::Refused(format!("TLS failed ({error}); {remedy}")),
        None => PageError::Unreachable(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use std::{
        collections::BTreeMap,
        io::{BufRead as _, BufReader, Write as _},
        net::TcpListener,
        thread,
    };

    use tidelog_types::Secret;

    use super::*;

    /// Responds to one request with each status, and returns which requests had credentials.
    fn serve(listener: &TcpListener, statuses: &[u16]) -> Vec<bool> {
        let respond = |status| {
            let (socket, _) = listener.accept().expect("a client");
            let lines = BufReader::new(&socket).lines().map_while(Result::ok);
            let header: String = lines.take_while(|line| !line.is_empty()).collect();
            write!(&socket, "HTTP/1.0 {status} X\r\nconnection: close\r\n\r\n").expect("a client");
            header.contains("authorization: Basic YTpi")
        };
        statuses.iter().map(respond).collect()
    }

    #[test]
    fn a_password_is_sent_only_on_request_and_only_over_tls_or_loopback() {
        let keys = [("sasl.mechanism", "PLAIN"), ("sasl.username", "a"), ("sasl.password", "b")];
        let properties =
            BTreeMap::from(keys.map(|(key, text)| (key.to_owned(), Secret::new(text))));
        let sasl = Some(Arc::new(SaslClientConfig::from_properties(&properties).unwrap()));
        let security = ClientSecurity { sasl, ..ClientSecurity::default() };
        let client = |url: &str| PageClient::new(url, &security, Duration::from_secs(30)).unwrap();
        // Creating a client opens no connection.
        let urls = ["http://localhost:1", "http://[::1]:1", "http://localhost.example:1"];
        assert_eq!(urls.map(|url| client(url).is_private), [true, true, false]);

        for (is_private, statuses, expected, is_read) in [
            (true, &[200][..], &[false][..], true),
            (true, &[401, 200], &[false, true], true),
            (true, &[401, 401], &[false, true], false),
            (false, &[401], &[false], false),
        ] {
            let listener = TcpListener::bind("127.0.0.1:0").unwrap();
            let url = format!("http://{}", listener.local_addr().unwrap());
            let server = thread::spawn(move || serve(&listener, statuses));
            let page = PageClient { is_private, ..client(&url) }.get("/");
            assert_eq!(page.is_ok(), is_read, "{page:?}");
            assert_eq!(server.join().unwrap(), expected);
        }
    }
}
