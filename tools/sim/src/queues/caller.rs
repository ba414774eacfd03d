//! A Redis client with one pipeline under way, on a connection to any node. Nothing is sent twice.

use std::time::{Duration, Instant};

use crate::dice::Dice;
use crate::resp::{Resp, RespConnection, encode};
use crate::sim::Sim;

/// How long connecting and authenticating may take.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(300);

pub(super) type Pipeline = Vec<Vec<String>>;

pub(super) fn words(command: &str) -> Vec<String> {
    command.split(' ').map(str::to_owned).collect()
}

/// The numbers of the elements `job-N` anywhere in a reply, in order.
pub(super) fn jobs_in(reply: &Resp) -> Vec<u64> {
    match reply {
        Resp::Array(items) => items.iter().flat_map(jobs_in).collect(),
        Resp::BulkString(bytes) => {
            let number = bytes
                .strip_prefix(b"job-")
                .and_then(|digits| str::from_utf8(digits).ok());
            number.and_then(|digits| digits.parse().ok()).into_iter().collect()
        }
        _ => Vec::new(),
    }
}

#[derive(Debug)]
pub(super) enum Answer {
    /// To the pipeline's last command.
    Reply(Resp),
    /// The connection ended first.
    Lost,
}

#[derive(Debug)]
enum State {
    Idle,
    Connecting(Pipeline),
    /// So many replies are due.
    Sent(usize),
}

#[derive(Debug)]
pub(super) struct Caller {
    client: usize,
    /// Nodes, and cores of each.
    shape: (usize, u16),
    timeout: Duration,
    connection: Option<RespConnection>,
    state: State,
    deadline: Option<Instant>,
}

impl Caller {
    pub(super) const fn new(client: usize, shape: (usize, u16), timeout: Duration) -> Self {
        Self {
            client,
            shape,
            timeout,
            connection: None,
            state: State::Idle,
            deadline: None,
        }
    }

    pub(super) const fn with_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    pub(super) const fn has_sent(&self) -> bool {
        matches!(self.state, State::Sent(_))
    }

    pub(super) fn ask(&mut self, sim: &mut Sim, dice: &mut Dice, pipeline: Pipeline) {
        match self.connection {
            Some(connection) if !connection.is_closed(sim) && !dice.chance(50) => self.send(sim, connection, &pipeline),
            _ => {
                self.connect(sim, dice);
                self.state = State::Connecting(pipeline);
            }
        }
    }

    pub(super) fn poll(&mut self, sim: &mut Sim, dice: &mut Dice) -> Option<Answer> {
        let connection = self.connection?;
        let is_late = self.deadline.is_some_and(|deadline| sim.now() >= deadline);
        match &mut self.state {
            State::Idle => {}
            State::Connecting(pipeline) => match connection.reply(sim) {
                Some(Resp::SimpleString(_)) => {
                    let pipeline = std::mem::take(pipeline);
                    self.send(sim, connection, &pipeline);
                }
                _ if is_late => self.connect(sim, dice),
                _ => {}
            },
            State::Sent(due) => {
                while let Some(reply) = connection.reply(sim) {
                    *due -= 1;
                    if *due == 0 {
                        self.state = State::Idle;
                        if matches!(reply, Resp::Error(_)) {
                            // The node may not be in the cluster.
                            self.hang_up(sim, dice);
                        }
                        return Some(Answer::Reply(reply));
                    }
                }
                if is_late || connection.is_closed(sim) {
                    self.hang_up(sim, dice);
                    return Some(Answer::Lost);
                }
            }
        }
        None
    }

    pub(super) fn hang_up(&mut self, sim: &mut Sim, dice: &mut Dice) {
        self.state = State::Idle;
        if let Some(connection) = self.connection.take() {
            connection.close(sim, dice.chance(500));
        }
    }

    fn connect(&mut self, sim: &mut Sim, dice: &mut Dice) {
        if let Some(connection) = self.connection {
            connection.close(sim, false);
        }
        let (nodes, cores) = self.shape;
        let node = dice.below(nodes as u64) as usize;
        let core = dice.below(cores.into()) as u16;
        self.connection = Some(RespConnection::open(sim, self.client, node, core));
        self.wait(sim, CONNECT_TIMEOUT);
    }

    fn send(&mut self, sim: &mut Sim, connection: RespConnection, pipeline: &Pipeline) {
        connection.write(sim, pipeline.iter().flat_map(|command| encode(command)).collect());
        self.state = State::Sent(pipeline.len());
        self.wait(sim, self.timeout);
    }

    fn wait(&mut self, sim: &mut Sim, time: Duration) {
        let deadline = sim.now() + time;
        self.deadline = Some(deadline);
        sim.wake_at(deadline);
    }
}
