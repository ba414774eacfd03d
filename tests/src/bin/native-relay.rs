//! Sends commands over the native protocol for the tests in Python: `native-relay CLIENT_CONFIG 2|3`, for RESP2 or RESP3.
//!
//! Each request on standard input is a line with a database, whether to use a session, and a length, followed by so many bytes of RESP.
//! Its reply goes to standard output.

use std::error::Error;
use std::io::{self, BufRead as _, Read as _, Write as _};

use generation_client::{Client, ClientConfig};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let [_, config, protocol] = &std::env::args().collect::<Vec<_>>()[..] else {
        return Err("usage: native-relay CLIENT_CONFIG 2|3".into());
    };
    let builder = Client::builder().config(ClientConfig::load(config)?);
    let plain = builder.timeout(std::time::Duration::from_mins(1)).connect().await?;
    let clients = [plain.clone(), plain.exactly_once()];
    let mut input = io::stdin().lock();
    while let Some(line) = (&mut input).lines().next() {
        let [database, session, len] = line?.split(' ').map(str::parse).collect::<Result<Vec<usize>, _>>()?[..] else {
            return Err("a request begins with three numbers".into());
        };
        let client = clients[session].in_database(database.try_into()?);
        let mut commands = vec![0; len];
        input.read_exact(&mut commands)?;
        let request = client.encoded(&commands, None);
        let reply = if protocol == "2" { request.resp2() } else { request }.send().await?;
        io::stdout().write_all(&reply)?;
        io::stdout().flush()?;
    }
    Ok(())
}
