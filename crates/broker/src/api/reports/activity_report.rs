//! Samples this node's traffic, and reports its recent activity to a console's user or to `top`.

use std::{
    collections::BTreeMap,
    io,
    net::IpAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use tidelog_base::lock;
use tidelog_protocol::extensions::activity::{ActivityQuery, ActivityReport, Lag, Window};
use tidelog_types::acl::{AclOperation, Resource};

use crate::{
    api::{broker::Broker, request_context::RequestContext},
    common::timer_thread::TimerThread,
    config::Endpoint,
    metrics::activity::{lag_history::GroupTopic, now_ms, traffic_history::StorageMetrics},
};

/// The maximum number of clients in a report.
const CLIENTS_MAX: usize = 2_000;
const SAMPLE_INTERVAL_MS: i64 = 1000 * Window::FINE_STEP_S;

impl Broker {
    /// Starts the thread that samples the traffic. All nodes sample at the same times of day.
    ///
    /// # Errors
    /// Fails if the thread can't be spawned.
    pub fn start_traffic_sampler(&self, storage: StorageMetrics) -> io::Result<()> {
        let (metrics, replicas) = (Arc::clone(&self.metrics), Arc::clone(&self.replicas));
        let thread = TimerThread::start("history", Duration::ZERO, move || {
            // Round, because the timer and the time of day drift apart.
            let number = (now_ms() + SAMPLE_INTERVAL_MS / 2) / SAMPLE_INTERVAL_MS;
            let topics = Arc::clone(&replicas.topics());
            let used = topics.iter().filter(|topic| !topic.counters.is_unused());
            let used = Vec::from_iter(used);
            let totals =
                used.iter().map(|it| (Arc::clone(&it.name), it.counters.totals())).collect();
            let partitions = used.iter().flat_map(|topic| {
                topic.local_partitions().map(|it| (&*topic.name, it.id().partition, &it.counters))
            });
            lock(&metrics.busiest_partitions).sample(Instant::now(), partitions);
            metrics.clients.sample(Instant::now());
            let (mut history, now_s) =
                (lock(&metrics.traffic_history), number * Window::FINE_STEP_S);
            history.sample_node(now_s, &metrics, &storage);
            history.sample_topics(Instant::now(), now_s, totals);
            let delay_ms = (number + 1) * SAMPLE_INTERVAL_MS - now_ms();
            Duration::from_millis(delay_ms.clamp(1, 2 * SAMPLE_INTERVAL_MS).unsigned_abs())
        })?;
        assert!(self.traffic_sampler.set(thread).is_ok(), "the broker was started twice");
        Ok(())
    }

    /// Builds the report. It names only topics and groups that the user may describe, and
    /// other users' clients only with Describe on the cluster.
    pub(crate) fn activity_report(
        &self,
        context: &RequestContext,
        mut query: ActivityQuery,
    ) -> ActivityReport {
        if !context.is_from_console() {
            // The other parts are large, and their windows are not validated.
            let ActivityQuery { client_rates, partition_rates, .. } = query;
            query = ActivityQuery { client_rates, partition_rates, ..ActivityQuery::default() };
        }
        let mut report = match self.may_list(context, Resource::CLUSTER) {
            true => self.cluster_activity(context, &query),
            false => ActivityReport::default(),
        };
        if context.is_from_console() {
            report.console_url = self.console_url(context);
        }
        if query.client_rates {
            let is_own =
                |(principal, _): &(String, String)| principal == context.principal.as_str();
            let rates = self.metrics.clients.rates();
            let visible = rates
                .iter()
                .filter(|it| report.may_describe_cluster || it.client.as_ref().is_some_and(is_own));
            report.client_rates = Some(visible.cloned().collect());
        }
        if query.lags {
            let current = Arc::clone(&lock(&self.metrics.coordinator.lag_history).current);
            let dormant = Arc::clone(&lock(&self.metrics.coordinator.lag_history).dormant);
            for (key @ (group, topic), lag) in dormant.iter().chain(current.iter()) {
                let Some(redact) = self.lag_access(context, key) else { continue };
                let topics = report.lags.entry(group.to_string()).or_default();
                topics.insert(topic.clone(), redact(*lag));
            }
        }
        if let Some((group, window)) = &query.lag_history {
            report.lag_history = self.lag_history(context, group, *window).unwrap_or_default();
        }
        report
    }

    /// Returns `None` unless this node has a console that the user's browser may reach.
    fn console_url(&self, context: &RequestContext) -> Option<String> {
        let settings = &self.settings.broker;
        let listening = self.process.get()?.admin.filter(|_| settings.console_enable)?;
        let mut endpoints = self.identity.endpoints.iter();
        let advertised = &endpoints.find(|it| *it.listener == **context.listener())?.host;
        let is_loopback = |ip: IpAddr| ip.to_canonical().is_loopback();
        // Another node may have relayed the request, from the loopback address of its own machine.
        let is_local = is_loopback(context.client_address().ip())
            && (advertised == "localhost" || advertised.parse().is_ok_and(is_loopback));
        if is_loopback(listening.ip()) && !is_local {
            return None;
        }
        let host = match listening.ip().is_unspecified() {
            true => advertised.clone(),
            false => settings.admin().ok()??.host,
        };
        let scheme = if settings.admin_has_tls() { "https" } else { "http" };
        Some(format!("{scheme}://{}/console/", Endpoint { host, port: listening.port() }))
    }

    /// Returns the parts that need Describe on the cluster, as the metrics do.
    fn cluster_activity(&self, context: &RequestContext, query: &ActivityQuery) -> ActivityReport {
        let is_visible = |topic: &str| self.may_list(context, Resource::topic(topic));
        let mut report = ActivityReport { may_describe_cluster: true, ..ActivityReport::default() };
        report.lacks_controller = self.raft.status().leader.is_none();
        report.hides_topics = self.has_authorizer()
            && self.image.load().topics().iter().any(|topic| !is_visible(topic.name()));
        if let Some(window) = query.traffic {
            report.traffic = lock(&self.metrics.traffic_history).intervals(window);
        }
        if let Some((topic, window)) = query.topic_traffic.as_ref().filter(|it| is_visible(&it.0)) {
            report.traffic = lock(&self.metrics.traffic_history).topic_intervals(topic, *window);
        }
        if query.topic_rates {
            let rates = Arc::clone(&lock(&self.metrics.traffic_history).topic_rates);
            let visible = rates.iter().filter(|(topic, _)| is_visible(topic));
            report.topic_rates = visible.map(|(topic, rate)| (topic.to_string(), *rate)).collect();
        }
        if query.partition_rates {
            let rates = Arc::clone(&lock(&self.metrics.busiest_partitions).rates);
            let visible = rates.iter().filter(|it| is_visible(&it.topic));
            report.partition_rates = Some(visible.cloned().collect());
        }
        if query.clients {
            (report.clients, report.clients_omitted) = self.metrics.clients.top(CLIENTS_MAX);
        }
        if query.events {
            report.events = lock(&self.metrics.events).newest_first();
            report.events.retain(|event| event.topic.as_deref().is_none_or(is_visible));
        }
        report
    }

    /// Sums a group's history over its visible topics. Returns `None` if one of them has none.
    fn lag_history(
        &self,
        context: &RequestContext,
        group: &str,
        window: Window,
    ) -> Option<BTreeMap<i64, Lag>> {
        let history = lock(&self.metrics.coordinator.lag_history);
        let mut totals: BTreeMap<i64, Lag> = BTreeMap::new();
        for (key, _) in history.current.iter().filter(|((id, _), _)| **id == *group) {
            let Some(redact) = self.lag_access(context, key) else { continue };
            for (time_s, lag) in history.series(key, window)? {
                let lag = redact(lag);
                totals.entry(time_s).and_modify(|total| *total = total.plus(lag)).or_insert(lag);
            }
        }
        Some(totals)
    }

    /// Returns `None` if OffsetFetch would hide this lag. Otherwise returns a function that removes
    /// the age, which comes from a record, unless the user may read the topic.
    fn lag_access(
        &self,
        context: &RequestContext,
        (group, topic): &GroupTopic,
    ) -> Option<impl Fn(Lag) -> Lag + use<>> {
        let (group, topic) = (Resource::group(group), Resource::topic(topic));
        let may_read = self.is_authorized(context, AclOperation::Read, topic);
        let redact = move |lag: Lag| if may_read { lag } else { lag.with_hidden_age() };
        (self.may_list(context, group) && self.may_list(context, topic)).then_some(redact)
    }
}
