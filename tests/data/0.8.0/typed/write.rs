//! Stores a value of the typed cache in each layout, and a job of a typed queue in each state: `write DICTIONARY_FILE`.
//!
//! It is built as `src/client/src/bin/write.rs` of its release, with the features `json` and `zstd`.

use std::error::Error;
use std::time::Duration;

use generation_client::Client;
use generation_client::cache::{Dictionary, Json, Raw, Utf8, Zstd};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let client = Client::from_env().await?;
    write_cache(&client).await?;
    write_queue(&client).await?;
    // A process that dies leaves its placeholder and its job behind.
    std::process::exit(0)
}

fn page(number: u32) -> String {
    format!("<h1>Product {number}</h1><p>This product is in stock, and is shipped within two working days.</p>")
}

async fn write_cache(client: &Client) -> Result<(), Box<dyn Error>> {
    client.cache::<Utf8>("c:").put("text", &"grüner Tee".to_owned()).await?;
    let json = client.cache::<Json<Option<Vec<u32>>>>("c:");
    json.put("json", &Some(vec![1, 2])).await?;
    json.put("absent", &None).await?;
    let reserved = b"\xffgeneration:loading:0".as_slice().into();
    client.cache::<Raw>("c:").put("escaped", &reserved).await?;

    let zstd = client.cache::<Zstd<Utf8>>("c:");
    zstd.put("compressed", &page(1).repeat(20)).await?;
    zstd.put("short", &"tea".to_owned()).await?;
    let dictionary = Dictionary::train(&(0..500).map(page).collect::<Vec<_>>(), 1 << 10)?;
    std::fs::write(std::env::args().nth(1).ok_or("no file")?, dictionary.as_bytes())?;
    let trained = client.cache_with("c:", Zstd::new(Utf8).dictionary(dictionary));
    trained.put("trained", &page(1)).await?;

    let loading = client.cache::<Utf8>("c:").lease(Duration::from_hours(24 * 365 * 10));
    let (started, has_started) = tokio::sync::oneshot::channel();
    let loader = || async {
        let _ = started.send(());
        std::future::pending::<std::io::Result<String>>().await
    };
    tokio::spawn(async move { loading.get_or_load("loading", loader).await });
    Ok(has_started.await?)
}

async fn write_queue(client: &Client) -> Result<(), Box<dyn Error>> {
    let queue = client.queue::<Utf8>("jobs");
    for job in ["dead", "acknowledged", "held", "released", "new"] {
        queue.send(&job.to_owned()).await?;
    }
    queue.clone().max_deliveries(1).worker().recv().await?.release().await?;
    let mut worker = queue.worker();
    worker.recv().await?.ack().await?;
    std::mem::forget(worker.recv().await?);
    worker.recv().await?.release().await?;
    Ok(queue.send_after(&"delayed".to_owned(), Duration::from_secs(1)).await?)
}
