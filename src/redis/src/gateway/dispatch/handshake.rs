//! `HELLO`, `AUTH`, `RESET` and `CLIENT`.

use std::time::Duration;

use super::Dispatcher;
use super::asked_role::AskedRole;
use super::help::help_or_refusal;
use super::labels::{LIBRARY, LIBRARY_VERSION, NAME};
use super::modes::Replies;
use crate::command::{Command, Word};
use crate::gateway::info::{REDIS_VERSION, ZONE_FIELD, mode};
use crate::gateway::{MAX_CLIENTS_REACHED, NO_POLICY_YET};
use crate::number::parse_i64;
use crate::parser::Args;
use crate::topology::Port;
use crate::value::{Error, Protocol, Value, shown};

/// The longest name of a client or its library, in bytes.
const MAX_LABEL_BYTES: usize = 256;

/// The syntax of each subcommand of `CLIENT`.
const SUBCOMMANDS: &[&str] = &[
    "CACHING (YES|NO)",
    "CAPA <capability> [<capability> ...]",
    "GETNAME",
    "GETREDIR",
    "ID",
    "IMPORT-SOURCE OFF",
    "INFO",
    "KILL (<host:port>|<filter> <value> [<filter> <value> ...])",
    "LIST [<filter> <value> ...]",
    "NO-EVICT (ON|OFF)",
    "NO-TOUCH (ON|OFF)",
    "REPLY (ON|OFF|SKIP)",
    "SETINFO (LIB-NAME|LIB-VER) <value>",
    "SETNAME <name>",
    "TRACKING (ON|OFF) [REDIRECT <id>] [BCAST] [PREFIX <prefix> ...] [OPTIN] [OPTOUT] [NOLOOP]",
    "TRACKINGINFO",
    "UNBLOCK <id> [TIMEOUT|ERROR]",
    "HELP",
];

pub(super) fn hello(cx: &mut Dispatcher<'_>, args: Args<'_>) -> Result<Value<'static>, Error> {
    let protocol = match args.get(1).map(parse_i64) {
        None => cx.pipeline.protocol,
        Some(Some(2)) => Protocol::Resp2,
        Some(Some(3)) => Protocol::Resp3,
        Some(Some(_)) => return Err(Error::new("NOPROTO unsupported protocol version")),
        Some(None) => return Err(Error::new("ERR Protocol version is not an integer or out of range")),
    };
    let mut credentials = None;
    let mut name = None;
    let mut options = args.from(2);
    while let Some(option) = options.next() {
        let syntax = || Error::from(format!("ERR Syntax error in HELLO option '{}'", shown(option)));
        match Word::new(option).as_str() {
            "auth" => credentials = Some(options.next().zip(options.next()).ok_or_else(syntax)?),
            "setname" => name = Some(label("Client names", options.next().ok_or_else(syntax)?)?),
            _ => return Err(syntax()),
        }
    }
    if let Some((user, token)) = credentials {
        authenticate(cx, user, token)?;
    }
    if !cx.client.is_admitted(&cx.shared.config) {
        return Err(Error::new(
            "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO <proto> AUTH <user> <pass> \
             option can be used to authenticate the client and select the RESP protocol version at the same time",
        ));
    }
    if let Some(name) = name {
        cx.client.labels[NAME] = name;
    }
    cx.pipeline.protocol = protocol;
    let mode = match cx.client.modes.port() {
        Port::Sentinel => "sentinel",
        port => mode(port == Port::Cluster),
    };
    let fields = [
        ("server", Value::bulk("redis")),
        ("version", Value::bulk(REDIS_VERSION)),
        ("proto", Value::Integer(protocol as i64)),
        ("id", Value::count(cx.client.number)),
        ("mode", Value::bulk(mode)),
        ("role", Value::bulk(cx.role(None).name())),
        ("modules", Value::Array(Vec::new())),
    ];
    let zone = &cx.shared.node.zone;
    let zone = (!zone.is_empty()).then(|| (ZONE_FIELD, Value::bulk(zone.clone())));
    Ok(Value::map(fields.into_iter().chain(zone)))
}

/// The password is a token. It says who the client is, so the user name matters only to
/// [clients that ask for a role](super::asked_role).
pub(super) fn auth(cx: &mut Dispatcher<'_>, args: Args<'_>) -> Result<Value<'static>, Error> {
    if args.len() > 3 {
        return Err(Error::SYNTAX);
    }
    let user = if args.len() == 3 { args.at(1) } else { b"default" };
    authenticate(cx, user, args.at(args.len() - 1)).map(|()| Value::OK)
}

pub(super) fn reset(cx: &mut Dispatcher<'_>) -> Value<'static> {
    cx.client.transaction.clear();
    if cx.client.identity.is_some() {
        cx.client.anonymous_since = cx.shared.now;
        cx.client.identity = cx.host.authenticate(cx.client.id, None).ok().map(Into::into);
    }
    (cx.client.database, cx.pipeline.protocol) = (0, Protocol::Resp2);
    cx.client.labels[NAME].clear();
    cx.client.reads_anywhere = false;
    cx.client.asked_role = AskedRole::None;
    (cx.client.preferences.is_spared, cx.client.preferences.is_untouching) = (false, false);
    cx.set_replies(Replies::All);
    cx.stop_tracking();
    cx.forget_subscriptions();
    Value::status("RESET")
}

pub(super) fn client(cx: &mut Dispatcher<'_>, args: Args<'_>) -> Result<Value<'static>, Error> {
    let client = &mut *cx.client;
    match (Word::new(args.at(1)).as_str(), args.len()) {
        ("id", 2) => return Ok(Value::count(client.number)),
        ("getname", 2) if client.labels[NAME].is_empty() => return Ok(Value::Nil),
        ("getname", 2) => return Ok(Value::bulk(client.labels[NAME].as_str())),
        ("setname", 3) => client.labels[NAME] = label("Client names", args.at(2))?,
        ("setinfo", 4) => match Word::new(args.at(2)).as_str() {
            "lib-name" => client.labels[LIBRARY] = label("lib-name", args.at(3))?,
            "lib-ver" => client.labels[LIBRARY_VERSION] = label("lib-ver", args.at(3))?,
            _ => return Err(format!("ERR Unrecognized option '{}'", shown(args.at(2))).into()),
        },
        // `LIST` comes here only from a block, which cannot wait for the other cores, and from the Sentinel's port.
        ("info" | "list", 2) => {
            let line = client.describe(cx.pipeline.protocol, Duration::ZERO, [0; 2], cx.shared);
            return Ok(Value::Verbatim(line));
        }
        ("capa", 3..) => {
            client.preferences.takes_redirects |= args.from(2).any(|name| name.eq_ignore_ascii_case(b"redirect"));
        }
        ("no-evict", 3) => client.preferences.is_spared = switch(args.at(2))?,
        ("no-touch", 3) => {
            let is_on = switch(args.at(2))?;
            if is_on && client.modes.port() != Port::Sentinel && cx.host.eviction_policy(client.database) != "no-evict"
            {
                return Err(Error::new(
                    "ERR CLIENT NO-TOUCH ON needs a database with the policy no-evict: in any other, every read counts as a use",
                ));
            }
            client.preferences.is_untouching = is_on;
        }
        ("import-source", 3) if switch(args.at(2))? => return Err(Error::new("ERR Server is not in import mode")),
        ("import-source", 3) => {}
        ("caching", 3) => return cx.choose_caching(args.at(2)),
        ("getredir", 2) => return Ok(cx.redirect_target()),
        ("trackinginfo", 2) => return Ok(cx.describe_tracking()),
        (name @ ("kill" | "unblock" | "tracking" | "reply"), _) => {
            let place = if client.modes.port() == Port::Sentinel {
                "on the Sentinel's port"
            } else {
                "inside a transaction"
            };
            return Err(format!("ERR CLIENT {} is not allowed {place}", name.to_uppercase()).into());
        }
        _ => return help_or_refusal(Command::Client, SUBCOMMANDS, args),
    }
    Ok(Value::OK)
}

fn authenticate(cx: &mut Dispatcher<'_>, user: &[u8], token: &[u8]) -> Result<(), Error> {
    let verdict = cx
        .host
        .authenticate(cx.client.id, Some(&String::from_utf8_lossy(token)));
    cx.client.is_throttled = verdict.is_err();
    let identity = verdict.map_err(|reason| match reason.as_str() {
        MAX_CLIENTS_REACHED => reason,
        NO_POLICY_YET => format!("LOADING {reason}; a new node waits for `generation cluster init` or `join`"),
        _ => format!("WRONGPASS invalid username-password pair or user is disabled: {reason}"),
    })?;
    cx.client.identity = Some(identity.into());
    cx.client.asked_role = AskedRole::of(user, cx.client.modes.port());
    Ok(())
}

fn switch(argument: &[u8]) -> Result<bool, Error> {
    match Word::new(argument).as_str() {
        "on" => Ok(true),
        "off" => Ok(false),
        _ => Err(Error::SYNTAX),
    }
}

fn label(what: &str, text: &[u8]) -> Result<String, Error> {
    if text.len() > MAX_LABEL_BYTES {
        return Err(format!("ERR {what} may have {MAX_LABEL_BYTES} bytes").into());
    }
    if !text.iter().all(u8::is_ascii_graphic) {
        return Err(format!("ERR {what} cannot contain spaces, newlines or special characters.").into());
    }
    Ok(String::from_utf8_lossy(text).into_owned())
}
