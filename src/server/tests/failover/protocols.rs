//! A write and a read by each protocol.

use std::error::Error;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use generation_client::{ClientConfig, blocking};
use generation_testkit::WAIT_TIMEOUT;
use generation_testkit::processes::Cluster;

/// After an error, a write may or may not have happened.
pub(crate) type Outcome<T> = Result<T, Box<dyn Error>>;

/// Connects to the node with that id.
pub(crate) type Connect = fn(&Cluster, usize) -> Outcome<Box<dyn Connection>>;

pub(crate) trait Connection {
    fn put(&mut self, key: &str, value: &str) -> Outcome<()>;
    fn get(&mut self, key: &str) -> Outcome<Option<String>>;
}

/// The node is the client's only seed. The client finds the leaders from there.
pub(crate) fn native(cluster: &Cluster, node: usize) -> Outcome<Box<dyn Connection>> {
    let config = ClientConfig::load(cluster.config_of(node))?;
    Ok(Box::new(blocking::Client::builder().config(config).connect_blocking()?))
}

impl Connection for blocking::Client {
    fn put(&mut self, key: &str, value: &str) -> Outcome<()> {
        Self::put(self, key, value).send()?;
        Ok(())
    }

    fn get(&mut self, key: &str) -> Outcome<Option<String>> {
        let reply = Self::get(self, key).send()?;
        Ok(reply.value().map(|value| String::from_utf8_lossy(value).into_owned()))
    }
}

pub(crate) fn redis(cluster: &Cluster, node: usize) -> Outcome<Box<dyn Connection>> {
    let client = redis::Client::open(format!("redis://:{}@{}", cluster.token(), cluster.redis(node)))?;
    let connection = client.get_connection_with_timeout(WAIT_TIMEOUT)?;
    connection.set_read_timeout(Some(WAIT_TIMEOUT))?;
    Ok(Box::new(connection))
}

impl Connection for redis::Connection {
    fn put(&mut self, key: &str, value: &str) -> Outcome<()> {
        let reply: String = redis::cmd("SET").arg(key).arg(value).query(self)?;
        assert_eq!(reply, "OK");
        Ok(())
    }

    fn get(&mut self, key: &str) -> Outcome<Option<String>> {
        Ok(redis::cmd("GET").arg(key).query(self)?)
    }
}

#[expect(clippy::unnecessary_wraps, reason = "it is a `Connect`")]
pub(crate) fn http(cluster: &Cluster, node: usize) -> Outcome<Box<dyn Connection>> {
    Ok(Box::new(Http {
        address: cluster.http(node).strip_prefix("http://").unwrap().to_owned(),
        token: cluster.token(),
    }))
}

/// HTTP/1.1 with a connection for each request, whose end is the end of the body.
struct Http {
    address: String,
    token: String,
}

impl Http {
    /// Returns the status and the body of the response.
    fn request(&self, method: &str, key: &str, body: &str) -> Outcome<(u16, String)> {
        let Self { address, token } = self;
        let request = format!(
            "{method} /v1/kv/{key} HTTP/1.1\r\nHost: {address}\r\nAuthorization: Bearer {token}\r\n\
             Connection: close\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        let mut stream = TcpStream::connect(address)?;
        stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
        stream.write_all(request.as_bytes())?;
        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        let (head, body) = response.split_once("\r\n\r\n").ok_or("the response is cut short")?;
        let status = head.split(' ').nth(1).ok_or("the response has no status")?;
        Ok((status.parse()?, body.to_owned()))
    }
}

impl Connection for Http {
    fn put(&mut self, key: &str, value: &str) -> Outcome<()> {
        match self.request("PUT", key, value)? {
            (200, _) => Ok(()),
            (status, body) => Err(format!("PUT {key}: {status} {body}").into()),
        }
    }

    fn get(&mut self, key: &str) -> Outcome<Option<String>> {
        match self.request("GET", key, "")? {
            (200, body) => Ok(Some(body)),
            (404, _) => Ok(None),
            (status, body) => Err(format!("GET {key}: {status} {body}").into()),
        }
    }
}
