//! An HTTP/1.1 client that sends exactly what it is given, and reads only when asked.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;

use flate2::write::GzDecoder;
use serde_json::Value;

use crate::processes::{Cluster, WAIT_TIMEOUT, wait_until};

/// A node and a token.
#[derive(Debug, Clone)]
pub(crate) struct Api {
    pub(super) address: String,
    /// It is a proxy, which is asked to compress.
    pub(super) is_proxy: bool,
    pub(crate) token: String,
}

#[derive(Debug, Default)]
pub(crate) struct Response {
    pub(crate) status: u16,
    pub(crate) headers: BTreeMap<String, String>,
    pub(crate) body: Vec<u8>,
}

pub(crate) struct Connection {
    api: Api,
    pub(crate) stream: BufReader<TcpStream>,
    /// Lines of a chunked body that are not taken yet.
    lines: Vec<u8>,
    /// Present while the body is compressed.
    decoder: Option<GzDecoder<Vec<u8>>>,
}

impl Api {
    pub(crate) fn of(cluster: &Cluster, id: usize) -> Self {
        Self {
            address: cluster.http(id).strip_prefix("http://").unwrap().to_owned(),
            is_proxy: false,
            token: cluster.token(),
        }
    }

    pub(super) fn at(address: &str, token: &str) -> Self {
        Self {
            address: address.to_owned(),
            is_proxy: false,
            token: token.to_owned(),
        }
    }

    pub(crate) fn with_token(&self, token: &str) -> Self {
        Self {
            token: token.to_owned(),
            ..self.clone()
        }
    }

    pub(crate) fn connect(&self) -> io::Result<Connection> {
        let stream = TcpStream::connect(&self.address)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
        Ok(Connection {
            api: self.clone(),
            stream: BufReader::new(stream),
            lines: Vec::new(),
            decoder: None,
        })
    }

    /// Sends `request`, such as `GET /path`, on a new connection.
    pub(crate) fn once(&self, request: &str, headers: &[&str], body: &[u8]) -> io::Result<Response> {
        self.connect()?.call(request, headers, body)
    }

    /// As [`Api::once`], and again while a busy machine keeps the request from being executed.
    pub(crate) fn send(&self, request: &str, headers: &[&str], body: &[u8]) -> Response {
        let mut response = Response::default();
        wait_until(request, || {
            response = self.once(request, headers, body).unwrap();
            response.status != 503
        });
        response
    }

    pub(crate) fn ask(&self, request: &str) -> Response {
        self.send(request, &[], b"")
    }

    /// The value of the first series whose line begins so.
    pub(crate) fn metric(&self, name: &str) -> f64 {
        let metrics = String::from_utf8(self.ask("GET /metrics").body).unwrap();
        let line = metrics.lines().find(|line| line.starts_with(name)).unwrap();
        line.rsplit(' ').next().unwrap().parse().unwrap()
    }

    /// Opens a streamed response.
    pub(crate) fn stream(&self, request: &str, headers: &[&str]) -> Connection {
        let mut opened = None;
        wait_until(request, || {
            let connection = opened.insert(self.connect().unwrap());
            connection.begin(request, headers, 0).unwrap();
            let head = connection.head().unwrap();
            assert!(matches!(head.status, 200 | 503), "{head:?}");
            head.status == 200
        });
        opened.unwrap()
    }
}

impl Connection {
    pub(crate) fn call(&mut self, request: &str, headers: &[&str], body: &[u8]) -> io::Result<Response> {
        self.begin(request, headers, body.len())?;
        self.write(body)?;
        if request.starts_with("HEAD") {
            self.head()
        } else {
            self.response()
        }
    }

    /// Sends a request's head. `headers` override the usual ones.
    pub(crate) fn begin(&mut self, request: &str, headers: &[&str], len: usize) -> io::Result<()> {
        let has = |name| headers.iter().any(|header| header.starts_with(name));
        let mut head = format!("{request} HTTP/1.1\r\n");
        if !has("Host:") {
            write!(head, "Host: {}\r\n", self.api.address).unwrap();
        }
        if !has("Authorization:") && !self.api.token.is_empty() {
            write!(head, "Authorization: Bearer {}\r\n", self.api.token).unwrap();
        }
        if self.api.is_proxy {
            head.push_str("Accept-Encoding: gzip\r\n");
        }
        if !has("Transfer-Encoding:") {
            write!(head, "Content-Length: {len}\r\n").unwrap();
        }
        for header in headers {
            write!(head, "{header}\r\n").unwrap();
        }
        self.write(format!("{head}\r\n").as_bytes())
    }

    pub(crate) fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.stream.get_mut().write_all(bytes)
    }

    pub(crate) fn head(&mut self) -> io::Result<Response> {
        let mut response = Response {
            status: self.raw_line()?.split(' ').nth(1).unwrap().parse().unwrap(),
            ..Response::default()
        };
        while let Some((name, value)) = self.raw_line()?.split_once(':') {
            response.headers.insert(name.to_lowercase(), value.trim().to_owned());
        }
        let is_compressed = response.headers.contains_key("content-encoding");
        self.decoder = is_compressed.then(|| GzDecoder::new(Vec::new()));
        Ok(response)
    }

    pub(crate) fn response(&mut self) -> io::Result<Response> {
        let mut response = self.head()?;
        if response.headers.contains_key("transfer-encoding") {
            while self.chunk()? {}
            response.body = std::mem::take(&mut self.lines);
        } else if let Some(len) = response.headers.get("content-length") {
            response.body.resize(len.parse().unwrap(), 0);
            self.stream.read_exact(&mut response.body)?;
        }
        Ok(response)
    }

    /// The next line of a chunked body; `None` at its proper end.
    pub(crate) fn line(&mut self) -> io::Result<Option<String>> {
        let mut searched = 0;
        loop {
            if let Some(end) = self.lines[searched..].iter().position(|byte| *byte == b'\n') {
                let line = String::from_utf8(self.lines.drain(..=searched + end).collect()).unwrap();
                return Ok(Some(line.trim_end().to_owned()));
            }
            searched = self.lines.len();
            if !self.chunk()? {
                return Ok(None);
            }
        }
    }

    /// The data and the id of the next server-sent event.
    pub(crate) fn event(&mut self) -> (Value, String) {
        let mut data = Value::Null;
        let mut id = String::new();
        loop {
            let line = self.line().unwrap().unwrap();
            match line.split_once(':') {
                Some(("data", json)) => data = serde_json::from_str(json).unwrap(),
                Some(("id", text)) => text.trim().clone_into(&mut id),
                None if !data.is_null() => return (data, id),
                _ => {}
            }
        }
    }

    /// Reads until the server closes the connection, and returns the number of bytes.
    pub(crate) fn drain(&mut self) -> usize {
        let mut rest = Vec::new();
        if let Err(error) = self.stream.read_to_end(&mut rest) {
            assert_eq!(error.kind(), io::ErrorKind::ConnectionReset);
        }
        rest.len()
    }

    fn chunk(&mut self) -> io::Result<bool> {
        let len = usize::from_str_radix(&self.raw_line()?, 16).unwrap();
        let mut chunk = vec![0; len + 2];
        self.stream.read_exact(&mut chunk)?;
        if let Some(decoder) = &mut self.decoder {
            decoder.write_all(&chunk[..len])?;
            decoder.flush()?;
            self.lines.append(decoder.get_mut());
        } else {
            self.lines.extend(&chunk[..len]);
        }
        Ok(len > 0)
    }

    fn raw_line(&mut self) -> io::Result<String> {
        let mut line = String::new();
        if self.stream.read_line(&mut line)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(line.trim_end().to_owned())
    }
}

impl Response {
    pub(crate) fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap()
    }

    /// The body of a 200.
    #[track_caller]
    pub(crate) fn ok(&self) -> &[u8] {
        assert_eq!(self.status, 200, "{}", String::from_utf8_lossy(&self.body));
        &self.body
    }

    /// The JSON body of a 200.
    #[track_caller]
    pub(crate) fn ok_json(&self) -> Value {
        serde_json::from_slice(self.ok()).unwrap()
    }

    #[track_caller]
    pub(crate) fn assert_error(&self, status: u16, code: &str) {
        let error = &self.json()["error"];
        assert_eq!((self.status, error["code"].as_str()), (status, Some(code)), "{error}");
        assert!(error["message"].is_string() && error["state"].is_string());
    }
}

pub(crate) fn encode(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut text, byte| {
        write!(text, "%{byte:02x}").unwrap();
        text
    })
}
