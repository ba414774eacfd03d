//! A program for redis-rs, over the native client.

use generation_redis_rs::Connection;
use redis::aio::ConnectionLike;
use redis::{AsyncCommands as _, RedisResult, Script};

use super::{connect, start_in_memory};

async fn program(redis: &mut (impl ConnectionLike + Send + Sync)) -> RedisResult<()> {
    assert_eq!(redis.zincr("rank", "tea", 2).await, Ok(2));
    assert_eq!(
        redis.zrange_withscores("rank", 0, -1).await,
        Ok(vec![("tea".to_owned(), 2)])
    );
    let script = Script::new(&format!("return redis.call('rpush', KEYS[1], {})", redis.get_db()));
    assert_eq!(script.key("q").invoke_async(redis).await, Ok(1));
    assert_eq!(redis.blpop("q", 0.0).await, Ok(("q".to_owned(), redis.get_db())));
    let mut pipeline = redis::pipe();
    pipeline.incr("n", 1).ignore().incr("n", 1).get("n");
    assert_eq!(pipeline.query_async(redis).await, Ok((2, 2)));
    assert_eq!(pipeline.atomic().query_async(redis).await, Ok((4, 4)));
    assert_eq!(
        pipeline.cmd("GET").exec_async(redis).await.unwrap_err().code(),
        Some("ERR")
    );
    assert_eq!(redis.llen::<_, u64>("n").await.unwrap_err().code(), Some("WRONGTYPE"));
    let mut keys = redis.scan::<String>().await?;
    let mut count = 0;
    while keys.next_item().await.transpose()?.is_some() {
        count += 1;
    }
    assert_eq!(count, 2);
    Ok(())
}

#[tokio::test]
async fn typed_commands_scripts_and_pipelines_work() {
    let cluster = start_in_memory();
    let client = connect(&cluster).await;
    program(&mut Connection::new(client.in_database(1))).await.unwrap();
    program(&mut Connection::new(client.exactly_once()).resp3())
        .await
        .unwrap();
}
