//! TCP between clients and the Redis listeners of nodes.
//!
//! A segment meets the fate of a datagram on its link. One that is lost is sent again, and those behind it wait. Windows are not
//! simulated, so a send is always complete at once.

use std::cell::{RefCell, RefMut};
use std::rc::Rc;
use std::time::Duration;

use generation_env::CoreId;
use generation_env::tcp::{Detached, Event, SocketId, Tcp};

use crate::env::SimEnv;
use crate::network::Host;
use crate::sockets::{Completion, Connection, Direction, Flight, Listener, Segment};
use crate::world::{World, client_addr};

/// The retransmission timeout: Linux's minimum, without backoff.
const RETRANSMIT: Duration = Duration::from_millis(200);

impl World {
    /// Opens a connection from a client's host to a core, and returns its number.
    pub(crate) fn connect(&mut self, client: usize, (node, core): (usize, CoreId), port: usize) -> usize {
        let number = self.tcp.all.len();
        self.tcp.all.push(Connection {
            client,
            node,
            core,
            port,
            in_flight: Default::default(),
            detached: None,
            unread: Vec::new(),
            is_closed: false,
        });
        self.send_segment(number, Direction::ToNode, Segment::Syn);
        number
    }

    pub(crate) fn send_segment(&mut self, number: usize, direction: Direction, segment: Segment) {
        let len = match &segment {
            Segment::Data(bytes) => bytes.len(),
            _ => 0,
        };
        self.note(&[number as u64, direction as u64, len as u64]);
        let flight = self.launch(number, direction, segment);
        let queue = &mut self.tcp.all[number].in_flight[direction as usize];
        if queue.is_empty() {
            self.tcp.due.insert((flight.due, number, direction));
        }
        queue.push_back(flight);
    }

    /// Resets the connections of a node, as its kernel does when the process dies.
    pub(crate) fn reset_sockets(&mut self, node: usize) {
        let cores = self.nodes[node].cores.iter();
        let sockets = cores.flat_map(|inbox| inbox.listener.sockets.iter().flatten());
        let mut numbers: Vec<_> = sockets.map(|socket| socket.connection).collect();
        let of_node = self.tcp.all.iter_mut().filter(|connection| connection.node == node);
        numbers.extend(of_node.filter_map(|connection| Some(connection.detached.take()?.0.connection)));
        for number in numbers {
            self.send_segment(number, Direction::ToClient, Segment::Reset);
        }
    }

    /// Delivers or retransmits the segments that are due.
    pub(crate) fn advance_segments(&mut self) {
        while let Some(&(_, number, direction)) = self.tcp.due.first().filter(|(at, ..)| *at <= self.now) {
            self.tcp.due.pop_first();
            let first = self.tcp.all[number].in_flight[direction as usize].pop_front();
            let Flight { segment, is_lost, .. } = first.expect("invariant: a segment is due");
            if is_lost {
                let again = self.launch(number, direction, segment);
                self.tcp.all[number].in_flight[direction as usize].push_front(again);
            } else {
                self.deliver_segment(number, direction, segment);
            }
            let next = self.tcp.all[number].in_flight[direction as usize].front();
            self.tcp.due.extend(next.map(|next| (next.due, number, direction)));
        }
    }

    fn launch(&mut self, number: usize, direction: Direction, segment: Segment) -> Flight {
        let Connection { client, node, .. } = self.tcp.all[number];
        let (from, to) = match direction {
            Direction::ToNode => (Host::Client(client), Host::Node(node)),
            Direction::ToClient => (Host::Node(node), Host::Client(client)),
        };
        let [delay, _] = self.links.fate(&self.weather, &mut self.dice, from, Some(to));
        Flight {
            segment,
            due: self.now + delay.unwrap_or(RETRANSMIT),
            is_lost: delay.is_none(),
        }
    }

    fn deliver_segment(&mut self, number: usize, direction: Direction, segment: Segment) {
        let connection = &mut self.tcp.all[number];
        match (direction, segment) {
            (Direction::ToClient, Segment::Data(bytes)) => connection.unread.extend(bytes),
            (Direction::ToClient, _) => connection.is_closed = true,
            (Direction::ToNode, segment) => {
                if let Some((_, arrived)) = &mut connection.detached {
                    return arrived.push(segment);
                }
                let node = &mut self.nodes[connection.node];
                let inbox = &mut node.cores[usize::from(connection.core)];
                if inbox
                    .listener
                    .take(number, (connection.client, connection.port), segment)
                {
                    inbox.wake();
                } else if node.up {
                    self.send_segment(number, Direction::ToClient, Segment::Reset);
                }
            }
        }
    }
}

/// A core's view of its [`Listener`].
pub(crate) struct SimTcp {
    world: Rc<RefCell<World>>,
    node: usize,
    core: CoreId,
}

impl SimTcp {
    /// Starts to accept connections.
    pub(crate) fn listen(env: &SimEnv) -> Self {
        let tcp = Self {
            world: Rc::clone(&env.world),
            node: env.node,
            core: env.core,
        };
        tcp.listener().is_accepting = true;
        tcp
    }

    fn listener(&self) -> RefMut<'_, Listener> {
        RefMut::map(self.world.borrow_mut(), |world| {
            &mut world.nodes[self.node].cores[usize::from(self.core)].listener
        })
    }

    fn transmit(&self, socket: SocketId, segment: Segment) {
        let number = self.listener().socket(socket).connection;
        let mut world = self.world.borrow_mut();
        world.send_segment(number, Direction::ToClient, segment);
    }
}

impl Tcp for SimTcp {
    fn poll(&self, handle: &mut dyn FnMut(SocketId, Event<'_>)) {
        let completions = std::mem::take(&mut self.listener().completions);
        for (socket, completion) in completions {
            let event = match &completion {
                Completion::Accepted { client, port } => Event::Accepted(client_addr(*client), *port),
                Completion::Received(bytes) => Event::Received(bytes),
                Completion::Sent => Event::Sent(0),
                Completion::Ended => Event::Ended,
                Completion::Broken => Event::Broken,
            };
            handle(socket, event);
        }
    }

    fn receive(&self, socket: SocketId) {
        let mut listener = self.listener();
        listener.socket(socket).is_receiving = true;
        listener.complete_receive(socket);
    }

    fn send(&self, socket: SocketId, bytes: &mut Vec<u8>) {
        self.transmit(socket, Segment::Data(std::mem::take(bytes)));
        self.listener().completions.push_back((socket, Completion::Sent));
    }

    fn close(&self, socket: SocketId, last: &[u8]) {
        if !last.is_empty() {
            self.transmit(socket, Segment::Data(last.to_vec()));
        }
        self.transmit(socket, Segment::Fin);
        let mut listener = self.listener();
        listener.sockets[socket] = None;
        listener.completions.retain(|(of, _)| *of != socket);
    }

    fn detach(&self, socket: SocketId) -> Option<Detached> {
        if self.listener().completions.iter().any(|(of, _)| *of == socket) {
            return None;
        }
        let mut socket = self.listener().sockets[socket].take()?;
        let number = socket.connection;
        socket.is_receiving = false;
        self.world.borrow_mut().tcp.all[number].detached = Some((socket, Vec::new()));
        Some(Detached(Box::new(number)))
    }

    fn attach(&self, socket: Detached) -> Option<SocketId> {
        let number: usize = *socket.0.downcast().ok()?;
        let (socket, arrived) = self.world.borrow_mut().tcp.all[number].detached.take()?;
        let id = self.listener().add(socket);
        let mut world = self.world.borrow_mut();
        world.tcp.all[number].core = self.core;
        for segment in arrived {
            world.deliver_segment(number, Direction::ToNode, segment);
        }
        Some(id)
    }

    fn flush(&self) -> bool {
        self.listener().has_events()
    }

    fn resume(&self) {}

    fn stop_accepting(&self) {
        self.listener().is_accepting = false;
    }
}
