//! The calls of a busy service, and the checks of their results.
//!
//! Values only grow. So a result is stale if it is below one that had been acknowledged when its call began.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::rc::Rc;
use std::time::{Duration, Instant};

use futures_util::TryStreamExt as _;
use futures_util::future::{FutureExt as _, LocalBoxFuture, try_join_all};
use generation_client::cache::Json;
use generation_client::command::{Command, Value};
use generation_client::{Cache, Client, ClientBuilder, GetReply, Op, Transaction};
use generation_redis_rs::Connection;
use tokio::time::sleep;

use super::jobs::Jobs;
use crate::applications::HOUR;

/// How many keys of each kind there are.
const KEYS: usize = 16;
const MAX_AGE: Duration = Duration::from_millis(500);
const LEASE: Duration = Duration::from_secs(2);
/// How long a call waits for an element or an event.
const WAIT: Duration = Duration::from_millis(300);

/// The memory budget of a node.
pub(super) const BUDGET_BYTES: usize = 8 << 20;
/// The database of the queue, and of the pages that fill the memory. The other keys are in one that does not evict.
const EVICTING: u8 = 1;
const PAGE_BYTES: usize = 24 << 10;

/// A call fails if it meets an outage, unless it is numbered.
type Outcome = Result<(), Box<dyn Error>>;
type Call = for<'s> fn(&'s Service, usize) -> LocalBoxFuture<'s, Outcome>;

macro_rules! kinds {
    ($($name:ident),+) => {
        &[$((stringify!($name), |service, choice| service.$name(choice).boxed_local())),+]
    };
}

/// Each kind of call with its name. It gets a random number.
pub(super) const KINDS: &[(&str, Call)] = kinds![
    count,
    count_in_pipeline,
    count_through_adapter,
    count_in_transaction,
    get,
    get_near,
    get_stale,
    get_many,
    get_by_command,
    scan,
    watch,
    put,
    put_large,
    put_many,
    load,
    load_near,
    invalidate,
    lock,
    push_and_pop,
    read_stream,
    publish,
    send_job,
    receive_job,
    put_page
];

/// The history of a number that only grows.
#[derive(Default)]
struct Counter {
    /// The increments that have begun.
    begun: Cell<u64>,
    /// The acknowledged values, each with the time of that.
    acknowledged: RefCell<BTreeMap<u64, Instant>>,
}

impl Counter {
    fn begin(&self, increments: u64) -> u64 {
        self.begun.set(self.begun.get() + increments);
        self.begun.get()
    }

    fn acknowledge(&self, value: u64) {
        assert!(value <= self.begun.get(), "a write was executed twice");
        let earlier = self.acknowledged.borrow_mut().insert(value, Instant::now());
        assert!(earlier.is_none(), "two writes have got the result {value}");
    }

    /// Checks a result that has to reflect what was acknowledged before `since`.
    #[track_caller]
    fn check(&self, value: u64, since: Instant) {
        let acknowledged = self.acknowledged.borrow();
        let later = acknowledged.range(value + 1..).find(|(_, at)| **at < since);
        assert!(
            later.is_none(),
            "{value} is stale: {later:?} was acknowledged before {since:?}"
        );
        assert!(value <= self.begun.get(), "a write was executed twice");
    }
}

/// How many calls of one kind are under way, have failed and have succeeded.
#[derive(Debug, Default, Clone, Copy)]
struct Tally {
    unfinished: usize,
    failed: usize,
    succeeded: usize,
}

pub(super) struct Service {
    client: Client,
    once: Client,
    /// Without and with a near cache.
    caches: [Cache<Json<u64>>; 2],
    /// An exactly-once client of the database that evicts.
    evicting: Client,
    jobs: Rc<Jobs>,
    counters: [Counter; KEYS],
    /// The rows that the caches load. A row is acknowledged when its invalidation is.
    rows: [Counter; KEYS],
    tokens: [Cell<u64>; KEYS],
    /// The last number that was given to an element or a key.
    serial: Cell<u64>,
    popped: RefCell<BTreeSet<u64>>,
    tallies: RefCell<BTreeMap<&'static str, Tally>>,
}

fn key(choice: usize) -> String {
    format!("n:{}", choice % KEYS)
}

fn number(value: Option<&[u8]>) -> u64 {
    value.map_or(0, |value| str::from_utf8(value).unwrap().parse().unwrap())
}

impl Service {
    pub(super) async fn new(builder: ClientBuilder) -> Self {
        let client = builder.near_cache("n:", 1 << 20).connect_lazy().unwrap();
        let cache = |prefix| client.cache(prefix).lease(LEASE).load_timeout(HOUR);
        let service = Self {
            once: client.exactly_once(),
            caches: [cache("far:"), cache("near:").near(1 << 20, MAX_AGE)],
            evicting: client.in_database(EVICTING).exactly_once(),
            jobs: Jobs::new(&client.in_database(EVICTING)),
            counters: Default::default(),
            rows: Default::default(),
            tokens: Default::default(),
            serial: Cell::default(),
            popped: RefCell::default(),
            tallies: RefCell::default(),
            client,
        };
        // The queue is older than any page, and is not used again until the nodes are full.
        service.send_job(0).await.unwrap();
        service.evicting.put("unpinned", "").await.unwrap();
        for _ in 0..BUDGET_BYTES.div_ceil(16 * PAGE_BYTES) {
            try_join_all((0..16).map(|choice| service.put_page(choice)))
                .await
                .unwrap();
        }
        service
    }

    pub(super) async fn call(self: Rc<Self>, kind: usize, choice: usize) {
        let (name, call) = KINDS[kind];
        self.tallies.borrow_mut().entry(name).or_default().unfinished += 1;
        let outcome = call(&self, choice).await;
        let mut tallies = self.tallies.borrow_mut();
        let tally = tallies.entry(name).or_default();
        tally.unfinished -= 1;
        match outcome {
            Ok(()) => tally.succeeded += 1,
            Err(_) => tally.failed += 1,
        }
    }

    pub(super) fn report(&self) -> String {
        let tallies = self.tallies.borrow();
        tallies.iter().fold(String::new(), |text, (name, tally)| {
            text + &format!("\n{name}: {tally:?}")
        })
    }

    /// Works the queue off, and checks the final state.
    pub(super) async fn check(&self) {
        self.jobs.check().await;
        assert!(
            !self.evicting.get("unpinned").await.unwrap().is_found(),
            "the nodes were not full"
        );
        for choice in 0..KEYS {
            self.get(choice).await.unwrap();
            self.load(choice).await.unwrap();
        }
        for (name, _) in KINDS {
            assert!(
                self.tallies.borrow()[name].succeeded > 0,
                "no call of `{name}` has succeeded"
            );
        }
    }

    fn next_serial(&self) -> u64 {
        self.serial.set(self.serial.get() + 1);
        self.serial.get()
    }

    #[track_caller]
    fn check_read(&self, choice: usize, read: &GetReply, since: Instant) {
        self.counters[choice % KEYS].check(number(read.value().map(|value| &value[..])), since);
    }

    async fn count(&self, choice: usize) -> Outcome {
        let counter = &self.counters[choice % KEYS];
        counter.begin(1);
        counter.acknowledge(self.once.incr(key(choice), 1).await.unwrap().counter.try_into()?);
        Ok(())
    }

    async fn count_in_pipeline(&self, choice: usize) -> Outcome {
        let choices = [choice, choice + 1, choice];
        let commands = choices.map(|choice| {
            self.counters[choice % KEYS].begin(1);
            Command::new("INCR").key(key(choice))
        });
        let counts: Vec<u64> = self.once.pipeline(commands).fetch().await.unwrap();
        assert!(counts[0] < counts[2], "{counts:?}");
        for (choice, count) in choices.into_iter().zip(counts) {
            self.counters[choice % KEYS].acknowledge(count);
        }
        Ok(())
    }

    async fn count_through_adapter(&self, choice: usize) -> Outcome {
        let counter = &self.counters[choice % KEYS];
        let mut redis = Connection::new(self.once.clone());
        counter.begin(1);
        let script = "return redis.call('incr', KEYS[1])";
        counter.acknowledge(
            redis::cmd("EVAL")
                .arg(script)
                .arg(1)
                .arg(key(choice))
                .query_async(&mut redis)
                .await
                .unwrap(),
        );
        Ok(())
    }

    async fn count_in_transaction(&self, choice: usize) -> Outcome {
        let counter = &self.counters[choice % KEYS];
        let transaction = Transaction::new().then(Op::incr(key(choice), 1));
        counter.begin(1);
        counter.acknowledge(
            self.once.transaction(&transaction).await.unwrap().results[0]
                .counter
                .try_into()?,
        );
        Ok(())
    }

    async fn get(&self, choice: usize) -> Outcome {
        let since = Instant::now();
        self.check_read(choice, &self.client.get(key(choice)).await?, since);
        Ok(())
    }

    async fn get_near(&self, choice: usize) -> Outcome {
        let since = Instant::now();
        self.check_read(choice, &self.client.get(key(choice)).read_your_writes().await?, since);
        Ok(())
    }

    async fn get_stale(&self, choice: usize) -> Outcome {
        let since = Instant::now().checked_sub(MAX_AGE).unwrap();
        self.check_read(choice, &self.client.get(key(choice)).stale(MAX_AGE).await?, since);
        Ok(())
    }

    async fn get_many(&self, _: usize) -> Outcome {
        let since = Instant::now();
        for (choice, read) in self.client.multi_get((0..KEYS).map(key)).await.into_iter().enumerate() {
            self.check_read(choice, &read?, since);
        }
        Ok(())
    }

    async fn get_by_command(&self, choice: usize) -> Outcome {
        let since = Instant::now();
        let count: Option<u64> = self.client.command("GET").key(key(choice)).fetch().await?;
        self.counters[choice % KEYS].check(count.unwrap_or(0), since);
        Ok(())
    }

    async fn scan(&self, _: usize) -> Outcome {
        let since = Instant::now();
        let mut entries = self.client.entries().prefix("n:").stream();
        while let Some(entry) = entries.try_next().await? {
            let counter = &self.counters[usize::try_from(number(Some(&entry.key[2..])))?];
            counter.check(number(Some(&entry.value)), since);
        }
        Ok(())
    }

    async fn watch(&self, choice: usize) -> Outcome {
        let mut events = self.client.watch_key(key(choice)).start().await?;
        self.count(choice).await?;
        events.try_next().await?.expect("a watch does not end");
        Ok(())
    }

    async fn put(&self, _: usize) -> Outcome {
        let key = format!("own:{}", self.next_serial());
        self.client.put(&key, "v").await?;
        assert!(self.client.delete(&key).await?.found);
        Ok(())
    }

    async fn put_large(&self, choice: usize) -> Outcome {
        let client = if choice.is_multiple_of(2) {
            &self.client
        } else {
            &self.once
        };
        // One in four is large enough for a stream of its own.
        let len = if choice % 8 < 2 { 64 << 10 } else { 5 << 10 };
        client.put("large", vec![7; len]).await?;
        Ok(())
    }

    async fn put_many(&self, _: usize) -> Outcome {
        let items = [(); 16].map(|()| (format!("many:{}", self.next_serial()), "v"));
        for written in self.once.multi_put(items).if_absent().await {
            written.unwrap();
        }
        Ok(())
    }

    async fn load_from(&self, cache: &Cache<Json<u64>>, choice: usize) -> Outcome {
        let since = Instant::now();
        let row = &self.rows[choice % KEYS];
        let loader = || async {
            let value = row.begun.get();
            sleep(Duration::from_millis(choice as u64 % 20)).await;
            Ok::<_, std::convert::Infallible>(value)
        };
        row.check(cache.get_or_load(key(choice), loader).await?, since);
        Ok(())
    }

    async fn load(&self, choice: usize) -> Outcome {
        self.load_from(&self.caches[0], choice).await
    }

    async fn load_near(&self, choice: usize) -> Outcome {
        self.load_from(&self.caches[1], choice).await
    }

    async fn invalidate(&self, choice: usize) -> Outcome {
        let row = &self.rows[choice % KEYS];
        let value = row.begin(1);
        for cache in &self.caches {
            cache.invalidate(key(choice)).await.unwrap();
        }
        row.acknowledge(value);
        Ok(())
    }

    async fn lock(&self, choice: usize) -> Outcome {
        let guard = self
            .client
            .lock(format!("lock:{}", choice % KEYS))
            .ttl(LEASE * 2)
            .acquire()
            .await
            .unwrap();
        if guard.is_held() {
            assert!(self.tokens[choice % KEYS].replace(guard.token()) < guard.token());
        }
        Ok(())
    }

    async fn push_and_pop(&self, choice: usize) -> Outcome {
        let list = format!("list:{}", choice % KEYS);
        if !choice.is_multiple_of(3) {
            self.once
                .command("RPUSH")
                .key(&list)
                .arg(self.next_serial())
                .run()
                .await
                .unwrap();
        }
        let pop = self.once.command("BLPOP").key(&list).arg(WAIT.as_secs_f64());
        if let Some((_, element)) = pop.fetch::<Option<(String, u64)>>().await.unwrap() {
            assert!(self.popped.borrow_mut().insert(element), "{element} was popped twice");
        }
        Ok(())
    }

    async fn read_stream(&self, _: usize) -> Outcome {
        let read = self
            .evicting
            .command("XREAD")
            .arg("BLOCK")
            .arg(WAIT.as_secs_f64() * 1e3);
        read.arg("STREAMS").key("jobs").arg("$").fetch::<Value>().await?;
        Ok(())
    }

    async fn publish(&self, choice: usize) -> Outcome {
        let channel = format!("channel:{choice}");
        let mut subscription = self.client.subscribe(&channel).await?;
        self.client.publish(&channel, "m").await?;
        // The message, or the notice that it may have been missed.
        subscription.recv().await?;
        Ok(())
    }

    async fn send_job(&self, _: usize) -> Outcome {
        self.jobs.send().await;
        Ok(())
    }

    async fn receive_job(&self, _: usize) -> Outcome {
        self.jobs.receive().await;
        Ok(())
    }

    /// Makes the nodes evict.
    async fn put_page(&self, _: usize) -> Outcome {
        let key = format!("page:{}", self.next_serial());
        self.evicting.put(key, vec![7; PAGE_BYTES]).await.unwrap();
        Ok(())
    }
}
