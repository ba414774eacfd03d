//! A client delays its acknowledgements, and nothing waits for them.

use std::time::Duration;

use generation_quic::{ConnectionKey, Event, Limits, StreamId};

use crate::common::{Net, pair};

const NODE: usize = 0;
const CLIENT: usize = 1;

const fn millis(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// A connection with one stream, whose handshake is over.
struct Talk {
    net: Net,
    server: ConnectionKey,
    client: ConnectionKey,
    stream: StreamId,
}

impl Talk {
    fn new(server_limits: Limits) -> Self {
        let (mut net, server, client) = pair(1, server_limits, Limits::default());
        let stream = net.nodes[CLIENT].driver.open(client).unwrap();
        net.write(CLIENT, client, stream, b"?");
        net.opened(NODE);
        net.read(NODE, server, stream, 1);
        let mut talk = Self {
            net,
            server,
            client,
            stream,
        };
        talk.pause(millis(3_000));
        talk
    }

    fn pause(&mut self, duration: Duration) {
        let end = self.net.now + duration;
        while self.net.now < end {
            self.net.step_until(Some(end));
        }
    }

    fn request(&mut self) {
        self.net.write(CLIENT, self.client, self.stream, b"?");
        self.net.read(NODE, self.server, self.stream, 1);
    }

    /// Returns how long the reply took to arrive.
    fn reply(&mut self, len: usize) -> Duration {
        let began = self.net.now;
        let data = vec![7; len];
        let mut written = 0;
        let mut read = 0;
        self.net.until(|net| {
            if written < len {
                let node = &mut net.nodes[NODE].driver;
                written += node
                    .write_slice(self.server, self.stream, &data[written..])
                    .unwrap()
                    .bytes;
            }
            let client = &mut net.nodes[CLIENT].driver;
            client
                .read(self.client, self.stream, usize::MAX, |chunk| read += chunk.len())
                .unwrap();
            (read == len).then_some(())
        });
        self.net.now - began
    }
}

#[test]
fn an_acknowledgement_travels_with_the_next_request() {
    let mut talk = Talk::new(Limits::default());
    let before = talk.net.sent;
    for _ in 0..20 {
        talk.request();
        talk.reply(100);
        talk.pause(millis(200));
    }
    assert_eq!(talk.net.sent - before, 40);
}

#[test]
fn held_acknowledgements_do_not_slow_a_large_reply() {
    for pause in [millis(200), millis(2_000)] {
        let mut talk = Talk::new(Limits::default());
        // Later round trips are shorter than those of the handshake, as they are between real machines.
        talk.net.delay = Duration::from_micros(400);
        talk.net.jitter = Duration::from_micros(1);
        let before = talk.net.sent;
        for _ in 0..20 {
            talk.request();
            talk.reply(100);
            talk.pause(pause);
        }
        // After a long pause the acknowledgement has a packet of its own.
        let packets = if pause < millis(400) { 40 } else { 60 };
        assert_eq!(talk.net.sent - before, packets);
        // Jitter would reorder the packets of a burst, which counts as loss.
        talk.net.jitter = Duration::ZERO;
        talk.request();
        let rtt = talk.net.nodes[NODE].driver.path(talk.server).unwrap().rtt;
        let took = talk.reply(500_000);
        assert!(took < millis(15), "it took {took:?}, with a round trip of {rtt:?}");
        assert!(rtt < millis(2), "{rtt:?}");
    }
}

#[test]
fn a_node_acknowledges_an_unanswered_request_within_25_ms() {
    let mut talk = Talk::new(Limits::default());
    talk.request();
    let before = talk.net.sent;
    talk.pause(millis(26));
    assert_eq!(talk.net.sent - before, 1);
    // The client has not had to probe.
    talk.pause(millis(1_000));
    assert_eq!(talk.net.sent - before, 1);
}

#[test]
fn a_blocked_sender_does_not_wait_for_the_delay() {
    let mut talk = Talk::new(Limits {
        send_window_bytes: 1_000,
        ..Limits::default()
    });
    talk.request();
    let took = talk.reply(20_000);
    assert!(took < millis(60), "20 round trips took {took:?}");
}

#[test]
fn the_end_of_a_stream_is_acknowledged_at_once() {
    let mut talk = Talk::new(Limits::default());
    talk.request();
    talk.reply(100);
    talk.net.nodes[NODE].driver.finish(talk.server, talk.stream).unwrap();
    talk.pause(millis(5));
    let mut events = talk.net.nodes[NODE].events.iter();
    assert!(events.any(|(_, event)| matches!(event, Event::Finished(_))));
}

#[test]
fn a_lost_reply_or_announcement_is_repaired_long_before_the_delay_is_over() {
    for (is_reply, len) in [(true, 100), (true, 4_000), (false, 100)] {
        let mut talk = Talk::new(Limits::default());
        if is_reply {
            talk.request();
        }
        let began = talk.net.now;
        talk.net.write(NODE, talk.server, talk.stream, &vec![7; len]);
        talk.net.loss_per_mille = 1_000;
        talk.pause(millis(1));
        talk.net.loss_per_mille = 0;
        talk.net.read(CLIENT, talk.client, talk.stream, len);
        let took = talk.net.now - began;
        assert!(took < millis(100), "{len} bytes took {took:?}, as a reply: {is_reply}");
    }
}
