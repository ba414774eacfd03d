//! `SENTINEL` and `ROLE`.
//!
//! Every node is a master without replicas, since it serves every key. So a client that keeps its connection after a leader has moved
//! only pays for the forwarding.

use generation_proto::keyspace::DATABASES;

use super::{CUT_OFF, Dispatcher, Progress};
use crate::command::Word;
use crate::gateway::discovery::run_id;
use crate::gateway::shared::Shared;
use crate::parser::Args;
use crate::topology::Endpoint;
use crate::value::{Error, Value};

impl Dispatcher<'_> {
    pub(super) fn sentinel(&mut self, args: Args<'_>) -> Result<Progress, Error> {
        if self.host.is_cut_off() {
            // Sentinel's own way to send a client on. Ruby's client takes no error for that.
            if Word::new(args.at(1)).as_str() == "get-master-addr-by-name" {
                return Ok(self.reply(&Value::NilArray));
            }
            return Err(CUT_OFF);
        }
        if self.awaits_topology() {
            return Ok(Progress::Postponed);
        }
        let shared = &*self.shared;
        let value = match (Word::new(args.at(1)).as_str(), args.len()) {
            ("get-master-addr-by-name", 3) => {
                let (_, Endpoint { host, port }) = master(args.at(2), shared);
                Value::Array(vec![Value::bulk(host.as_str()), Value::bulk(port.to_string())])
            }
            ("master", 3) => describe_master(args.at(2), shared),
            ("masters", 2) => {
                let names = master_names(shared);
                Value::Array(names.map(|name| describe_master(name.as_bytes(), shared)).collect())
            }
            ("replicas" | "slaves", 3) => Value::Array(Vec::new()),
            ("sentinels", 3) => {
                let others = shared.discovery.others().map(|(node, endpoints)| {
                    Value::Map(describe(
                        run_id(node).as_bytes(),
                        (node, &endpoints.standalone),
                        "sentinel",
                    ))
                });
                Value::Array(others.collect())
            }
            ("myid", 2) => Value::bulk(run_id(shared.node.id)),
            (
                name
                @ ("get-master-addr-by-name" | "master" | "masters" | "replicas" | "slaves" | "sentinels" | "myid"),
                _,
            ) => return Err(Error::arity(&format!("sentinel|{name}"))),
            _ => return Err(Error::subcommand(args.at(1))),
        };
        Ok(self.reply(&value))
    }
}

/// redis-rs wants `sentinel` from a Sentinel and `master` from a master, and only the user name can tell its two connections apart.
pub(super) fn role(is_sentinel: bool, shared: &Shared) -> Value<'static> {
    if is_sentinel {
        let names = master_names(shared).map(Value::bulk).collect();
        return Value::Array(vec![Value::bulk("sentinel"), Value::Array(names)]);
    }
    Value::Array(vec![Value::bulk("master"), Value::Integer(0), Value::Array(Vec::new())])
}

fn master_names(shared: &Shared) -> impl Iterator<Item = String> {
    let databases = (0..DATABASES).map(|database| format!("db{database}"));
    databases.chain(shared.config.master_names.iter().cloned())
}

/// The leader of the unsharded database that a name stands for, or else that of any shard.
fn master<'a>(name: &[u8], shared: &'a Shared) -> (u64, &'a Endpoint) {
    let database = (0..DATABASES).find(|database| name == format!("db{database}").as_bytes());
    let leader = database.and_then(|database| shared.leader_of_database(database));
    let (node, endpoints) = shared.discovery.any_leader();
    leader.unwrap_or((node, &endpoints.standalone))
}

fn describe_master(name: &[u8], shared: &Shared) -> Value<'static> {
    let others = shared.discovery.others().count().to_string();
    let mut fields = describe(name, master(name, shared), "master");
    let rest = [
        "role-reported",
        "master",
        "num-slaves",
        "0",
        "num-other-sentinels",
        &others,
    ];
    fields.extend(rest.map(Value::bulk));
    Value::Map(fields)
}

fn describe(name: &[u8], (node, endpoint): (u64, &Endpoint), flags: &str) -> Vec<Value<'static>> {
    let (port, id) = (endpoint.port.to_string(), run_id(node));
    let rest = ["ip", &endpoint.host, "port", &port, "runid", &id, "flags", flags];
    let name = [Value::bulk("name"), Value::bulk(name)];
    name.into_iter().chain(rest.map(Value::bulk)).collect()
}
