//! A fenced lock: the protected resource refuses a holder that has lost the lock without noticing.
//!
//! With `generation dev` running: `cargo run -p generation-client --example fenced_lock`

use generation_client::{Client, Error};

/// A resource outside the cluster. In SQL, its write is `UPDATE … SET fence = $token WHERE fence <= $token`.
#[derive(Default)]
struct Storage {
    fence: u64,
    content: &'static str,
}

impl Storage {
    fn write(&mut self, token: u64, content: &'static str) -> bool {
        let is_current = token >= self.fence;
        if is_current {
            (self.fence, self.content) = (token, content);
        }
        println!(
            "{content:?} with token {token}: {}",
            if is_current { "written" } else { "refused" }
        );
        is_current
    }
}

pub(crate) async fn run(client: &Client) -> Result<(), Error> {
    let lock = client.lock("example:locks/report");
    let mut storage = Storage::default();

    let first = lock.acquire().await?;
    assert!(storage.write(first.token(), "the first holder's draft"));

    // The first holder loses the lock, as it would if it were paused for longer than the time to live.
    client.delete("example:locks/report").await?;
    let second = lock.acquire().await?;
    assert!(storage.write(second.token(), "the second holder's report"));

    // A write that the first holder had already begun arrives late.
    assert!(!storage.write(first.token(), "the first holder's report"));
    println!("the first holder learns: {}", first.lost().await);

    assert_eq!(storage.content, "the second holder's report");
    second.release().await?;
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = Client::from_env().await?;
    run(&client).await?;
    client.close().await;
    Ok(())
}
