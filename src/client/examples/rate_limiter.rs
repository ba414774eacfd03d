//! A fixed-window rate limiter: one increment counts the request, checks the limit, and starts the window if there is none.
//!
//! With `generation dev` running: `cargo run -p generation-client --example rate_limiter`

use std::time::Duration;

use futures_util::future::try_join_all;
use generation_client::{Client, Error, Rejected};

const LIMIT: i64 = 10;
const WINDOW: Duration = Duration::from_mins(1);

enum Verdict {
    Allowed,
    Refused { retry_after: Duration },
}

async fn admit(client: &Client, user: &str) -> Result<Verdict, Error> {
    match client
        .incr(format!("example:rate:{user}"), 1)
        .ttl(WINDOW)
        .at_most(LIMIT)
        .await
    {
        Ok(_) => Ok(Verdict::Allowed),
        Err(Error::Rejected(Rejected::OutOfBounds { ttl, .. })) => Ok(Verdict::Refused {
            retry_after: ttl.unwrap_or(WINDOW),
        }),
        Err(error) => Err(error),
    }
}

pub(crate) async fn run(client: &Client) -> Result<(), Error> {
    // A request whose reply is lost counts once.
    let client = client.exactly_once();
    client.delete("example:rate:ada").await?;
    let verdicts = try_join_all((0..25).map(|_| admit(&client, "ada"))).await?;
    let mut allowed = 0;
    for verdict in verdicts {
        match verdict {
            Verdict::Allowed => allowed += 1,
            Verdict::Refused { retry_after } => println!("refused; retry in {retry_after:.1?}"),
        }
    }
    println!("{allowed} of 25 concurrent requests were allowed");
    assert_eq!(allowed, LIMIT);
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = Client::from_env().await?;
    run(&client).await?;
    client.close().await;
    Ok(())
}
