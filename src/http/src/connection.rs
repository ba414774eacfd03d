//! One client connection: its pipes, its requests, and the watchdog that closes it when the client is idle or too slow.

mod body;
mod socket;
mod streams;
mod upload;

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use axum::Router;
use axum::response::IntoResponse as _;
use http::{HeaderValue, Request, Response, Version, header};
use hyper::body::{Body as _, Incoming};
use hyper_util::rt::TokioIo;
use hyper_util::server::conn::auto::Builder;
use rustls::pki_types::CertificateDer;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, MissedTickBehavior};
use tower_service::Service as _;

use self::body::{Active, Kind, Metered};
use self::socket::Socket;
use self::streams::{Admission, MAX_STREAMS, StreamExecutor};
use self::upload::Upload;
use crate::cors::Permitted;
use crate::guard;
use crate::health;
use crate::permits::{ConnectionPermit, Tenant};
use crate::pipe::Exchange;
use crate::pipes::Pipes;
use crate::proxies::Forwarded;
use crate::state::AppState;
use crate::watchers::WatchResponse;

/// The longest request line and headers, in bytes.
const MAX_HEAD_BYTES: usize = 128 << 10;

/// The bytes that an HTTP/2 connection may send ahead.
const RECEIVE_WINDOW_BYTES: u32 = 2 << 20;

/// The time from connecting to the end of the first request's headers, unless `io_timeout` is shorter.
pub(crate) const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The bytes that a transfer must advance in every `io_timeout`.
pub(crate) const MIN_PROGRESS_BYTES: usize = 256 << 10;

/// How often the watchdog looks.
const TICK: Duration = Duration::from_millis(500);

/// How long a connection that is closing may take to finish.
pub(crate) const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// What the requests of a connection share.
pub(crate) struct Connection {
    state: AppState,
    peer: Peer,
    pipes: Arc<Pipes>,
    admission: Admission,
    /// Requests that have begun, and those whose response has not ended.
    requests: AtomicU64,
    active: AtomicUsize,
    /// Responses and chunks that wait for the client to read, and whether there was a moment without any.
    unread: AtomicUsize,
    was_drained: AtomicBool,
    written: AtomicUsize,
    /// Asks for HTTP/2's `GOAWAY`, after which the requests that have begun are still answered.
    go_away: Notify,
}

/// The other end of a connection.
pub(crate) struct Peer {
    pub(crate) address: SocketAddr,
    pub(crate) is_tls: bool,
    pub(crate) certificates: Option<Vec<CertificateDer<'static>>>,
    pub(crate) permit: Arc<ConnectionPermit>,
}

impl Connection {
    pub(crate) fn new(state: AppState, exchange: Arc<Exchange>, mut peer: Peer) -> Arc<Self> {
        Arc::new(Self {
            state,
            pipes: Pipes::new(exchange, peer.address, peer.certificates.take()),
            peer,
            admission: Admission::new(),
            requests: AtomicU64::new(0),
            active: AtomicUsize::new(0),
            unread: AtomicUsize::new(0),
            was_drained: AtomicBool::new(false),
            written: AtomicUsize::new(0),
            go_away: Notify::new(),
        })
    }

    /// Serves requests until the client leaves, the watchdog objects or the server stops.
    pub(crate) async fn serve<S>(self: Arc<Self>, stream: S, router: Router, mut stop: watch::Receiver<bool>)
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let mut builder = Builder::new(StreamExecutor);
        builder.http1().max_buf_size(MAX_HEAD_BYTES).header_read_timeout(None);
        builder
            .http2()
            .max_concurrent_streams(MAX_STREAMS)
            .max_header_list_size(MAX_HEAD_BYTES as u32)
            .initial_connection_window_size(RECEIVE_WINDOW_BYTES)
            .initial_stream_window_size(RECEIVE_WINDOW_BYTES / 16)
            .max_send_buf_size(64 << 10);
        let this = Arc::clone(&self);
        let service = hyper::service::service_fn(move |request| Arc::clone(&this).respond(router.clone(), request));
        let socket = TokioIo::new(Socket::new(stream, Arc::clone(&self)));
        let mut served = std::pin::pin!(builder.serve_connection(socket, service));
        let serving = async {
            tokio::select! {
                result = &mut served => return result,
                () = self.go_away.notified() => served.as_mut().graceful_shutdown(),
            }
            served.as_mut().await
        };
        tokio::select! {
            result = serving => {
                if let Err(error) = result {
                    tracing::debug!(remote = %self.peer.address, %error, "HTTP connection failed");
                }
                return;
            }
            is_idle = self.watchdog() => {
                if !is_idle {
                    self.state.counters().connections_timed_out.fetch_add(1, Relaxed);
                    return tracing::debug!(remote = %self.peer.address, "HTTP client is too slow");
                }
            }
            _ = stop.changed() => {}
        }
        served.as_mut().graceful_shutdown();
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, served).await;
    }

    async fn respond(
        self: Arc<Self>,
        router: Router,
        request: Request<Incoming>,
    ) -> Result<Response<Metered>, Infallible> {
        let active = Active::new(Arc::clone(&self));
        let is_public = !request.uri().path().starts_with("/v1/");
        let permitted = Permitted::of(&request, &self.state.config().cors_origins);
        let tenant = Tenant::new(&self.peer.permit);
        let version = request.version();
        let anonymous_budget = || self.state.budget_of(true, self.peer.permit.address());
        let admitted = self.admission.admit(&request, anonymous_budget).await;
        let (mut request, rest) = Upload::wrap(request);
        request.extensions_mut().insert(Arc::clone(&tenant));
        let (mut response, permit) = match admitted {
            Ok(permit) => (self.route(router, request, permitted.is_some()).await?, Some(permit)),
            Err(error) => {
                drop(request);
                (error.into_response(), None)
            }
        };
        if let Some(rest) = rest
            && !rest.discard().await
        {
            let close = HeaderValue::from_static("close");
            response.headers_mut().insert(header::CONNECTION, close);
        }
        let len = response.body().size_hint().lower() as usize;
        let budget = self.state.budget_of(is_public, tenant.holder());
        if is_public && let Err(error) = budget.try_charge(len) {
            let close = response.headers_mut().remove(header::CONNECTION);
            response = error.into_response();
            response
                .headers_mut()
                .extend(close.map(|close| (header::CONNECTION, close)));
        }
        let is_stopping = self.state.is_stopping() && !response.status().is_informational();
        if version < Version::HTTP_2 && (tenant.must_leave() || is_stopping) {
            let close = HeaderValue::from_static("close");
            response.headers_mut().insert(header::CONNECTION, close);
        } else if is_stopping {
            self.go_away.notify_one();
        }
        self.state.counters().count(response.status());
        let headers = response.headers_mut();
        headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
        if let Some(permitted) = permitted {
            permitted.share(headers);
        }
        let cache_control = headers.entry(header::CACHE_CONTROL);
        cache_control.or_insert(HeaderValue::from_static("no-store"));
        let kind = match response.extensions().get() {
            Some(WatchResponse) => Kind::Watch,
            None => Kind::Reply {
                budget,
                _permit: permit,
            },
        };
        Ok(response.map(|body| Metered::new(body, active, kind)))
    }

    /// Passes a request to its route, unless a browser sent it for another site. `is_permitted` says that CORS admits that site.
    async fn route(
        &self,
        mut router: Router,
        mut request: Request<Upload>,
        is_permitted: bool,
    ) -> Result<axum::response::Response, Infallible> {
        let config = self.state.config();
        let refusal = match guard::check(&request, (!self.peer.is_tls).then_some(&config.hosts[..])) {
            Ok(()) => None,
            Err(error) if is_permitted && error.code == guard::CROSS_SITE => Permitted::intercept(&request),
            Err(error) => Some(error.into_response()),
        };
        if let Some(response) = refusal {
            return Ok(response);
        }
        if let Some(client) = Forwarded::of(self.peer.address.ip(), request.headers(), &config.trusted_proxies) {
            request.extensions_mut().insert(client);
        }
        if self.state.starting().is_some() && !health::is_probe(request.uri().path()) {
            Box::pin(self.state.started()).await;
        }
        request.extensions_mut().insert(Arc::clone(&self.pipes));
        let is_keyed = !request.method().is_safe() && request.headers().contains_key("idempotency-key");
        let response = router.call(request).await?;
        Ok(if is_keyed {
            crate::error::ApiError::response_under_key(response)
        } else {
            response
        })
    }

    /// Returns when the connection must close: `true` if it is idle, `false` if the client is too slow.
    async fn watchdog(&self) -> bool {
        let config = self.state.config();
        let mut ticks = tokio::time::interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let opened = Instant::now();
        let mut busy_at = opened;
        let mut requests = 0;
        let mut progress_at = opened;
        let mut written = 0_usize;
        loop {
            ticks.tick().await;
            let now = Instant::now();
            let is_unread = self.unread.load(Relaxed) > 0;
            let is_moving = self.written.load(Relaxed).wrapping_sub(written) >= MIN_PROGRESS_BYTES;
            if self.was_drained.swap(false, Relaxed) || !is_unread || is_moving {
                (progress_at, written) = (now, self.written.load(Relaxed));
            }
            if is_unread || self.active.load(Relaxed) > 0 || self.requests.load(Relaxed) != requests {
                (busy_at, requests) = (now, self.requests.load(Relaxed));
            }
            let is_silent = requests == 0 && now - opened >= FIRST_REQUEST_TIMEOUT.min(config.io_timeout);
            if is_silent || now - progress_at > config.io_timeout {
                return false;
            }
            if now - busy_at >= config.idle_timeout || (now - opened >= CLOSE_TIMEOUT && self.peer.permit.is_spare()) {
                return true;
            }
        }
    }
}
