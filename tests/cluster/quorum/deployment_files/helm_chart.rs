//! Renders the Helm chart, and runs its pods' commands, probes and hooks without Kubernetes.

use std::{
    collections::{BTreeMap, BTreeSet},
    env, fs,
    io::{BufRead as _, BufReader, Write as _},
    net::{SocketAddr, TcpListener},
    os::unix::fs::symlink,
    path::Path,
    process::Command,
    thread,
    time::{Duration, Instant},
};

use serde_json::{Value, json};
use tidelog_tests::{
    cluster::CLUSTER_TIMEOUT,
    external_programs::{finish, on_path, run, tidelog, wait_until},
    http,
};

use super::{
    CLIENT_PORT, Container, Deployment, deploy_file, list, read_yaml, text, wait_for_brokers,
};

const NAMESPACE: &str = "streaming";
const MOUNTS: &str = "/etc/tidelog";
const PASSWORD: &str = "pa$$ word]=";
const ALL_FEATURES: &str = "tls.secretName=tls,users.secretName=users,external.domain=example.com,\
    zonesAsRacks=true,monitoring.enabled=true,monitoring.loginSecretName=login,monitoring.job=east";

#[test]
fn the_manifests_are_generated_from_the_chart() {
    const REGENERATE: &str = "TIDELOG_REGENERATE=1 scripts/test --all tests/quorum helm_chart";
    let expected = format!(
        "# Before you apply this, set `image`, and the size of the volumes. See ../kubernetes.md.\n\
         # Generated from chart/ by: {REGENERATE}\n{}",
        // Those who have applied an earlier version can't change its selector.
        run(helm(&["template", "tidelog"], "legacyNames=true"), "")
    );
    let path = deploy_file("kubernetes.yml");
    if env::var_os("TIDELOG_REGENERATE").is_some() {
        fs::write(&path, &expected).unwrap();
    }
    assert_eq!(read_yaml(&fs::read_to_string(path).unwrap()), read_yaml(&expected), "{REGENERATE}");
}

#[test]
fn the_chart_passes_lint_and_rejects_unsafe_or_misspelled_values() {
    run(helm(&["lint", "--strict"], ALL_FEATURES), "");
    for (values, expected) in [
        ("image.repository=", "set image.repository"),
        ("replicas=2", "replicas"),
        ("tls.secret=tls", "secret"),
        ("antiAffinity=hard", "antiAffinity"),
        ("external.firstNodePort=30090", "needs external.domain"),
        ("mirrors.copyBack.names={old}", "needs mirrors.secretName"),
        ("users.secretName=users", "needs tls.secretName"),
        ("tls.secretName=tls,external.domain=example.com", "needs users.secretName"),
        (&format!("{ALL_FEATURES},monitoring.loginSecretName="), "needs monitoring.login"),
    ] {
        let output = finish(helm(&["template", "tidelog"], values), "");
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && error.contains(expected), "{values}: {error}");
    }
}

#[test]
fn source_ranges_with_node_ports_fail_only_a_real_installation() {
    const WARNING: &str = "external.sourceRanges applies only to load balancers";
    let ranges = "external.firstNodePort=30090,external.sourceRanges={10.0.0.0/8}";
    let values = format!("{ALL_FEATURES},legacyNames=false,{ranges}");
    let server = format!("--kube-apiserver=http://{}", serve_an_empty_namespace());
    assert!(run(helm(&["template", "tidelog"], &values), "").contains(WARNING));
    for is_upgrade in [false, true] {
        let mut template = helm(&["template", "tidelog", "--dry-run=server", &server], &values);
        template.arg(format!("--is-upgrade={is_upgrade}")).env("KUBECONFIG", "/dev/null");
        // The upgrade renders, and fails only because this server can't validate the result.
        let expected = if is_upgrade { "from release manifest" } else { WARNING };
        let error = String::from_utf8(finish(template, "").stderr).unwrap();
        assert!(error.contains(expected), "{error}");
    }
}

/// Serves as much of Kubernetes' API as the chart's lookups need.
fn serve_an_empty_namespace() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = listener.local_addr().expect("an address");
    thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let head = String::from_iter(lines.take_while(|line| !line.is_empty()));
            let resource = |kind| json!({"name": "objects", "kind": kind});
            let body = match head.contains("/objects") {
                true => json!({"kind": "List", "apiVersion": "v1", "items": []}),
                false => json!({"resources": [resource("Service"), resource("StatefulSet")]}),
            };
            let _ =
                write!(stream, "HTTP/1.0 200 OK\r\nContent-Type: application/json\r\n\r\n{body}");
        }
    });
    address
}

#[test]
fn a_version_with_build_metadata_makes_valid_labels() {
    let (dir, mut package, mut template) =
        (tempfile::tempdir().unwrap(), on_path("helm"), on_path("helm"));
    package.args(["package", "--version=1.2.3+a", "--app-version=1.2.3+b", "--destination"]);
    package.arg(dir.path()).arg(deploy_file("chart"));
    run(package, "");
    template.args(["template", "--set=image.repository=a"]);
    template.arg(dir.path().join("tidelog-1.2.3+a.tgz"));
    let manifests = read_yaml(&run(template, ""));
    let labels = &find(&manifests, "StatefulSet")["metadata"]["labels"];
    let versions = ["helm.sh/chart", "app.kubernetes.io/version"].map(|key| text(&labels[key]));
    assert_eq!(versions, ["tidelog-1.2.3_a", "1.2.3_b"]);
}

#[test]
fn only_the_bootstrap_services_leave_out_unready_pods() {
    let manifests = render(ALL_FEATURES);
    let set = &find(&manifests, "StatefulSet")["spec"];
    let labels = &set["template"]["metadata"]["labels"];
    let services = manifests.iter().filter(|it| it["kind"] == "Service").map(|it| {
        let has_unready = it["spec"]["publishNotReadyAddresses"] == true;
        (text(&it["metadata"]["name"]), (has_unready, it["spec"]["selector"].clone()))
    });
    let pod = |name: &str| json!({"statefulset.kubernetes.io/pod-name": name});
    let expected = BTreeMap::from([
        (text(&set["serviceName"]), (true, labels.clone())),
        ("tidelog-bootstrap", (false, labels.clone())),
        ("tidelog-bootstrap-external", (false, labels.clone())),
        ("tidelog-0-external", (true, pod("tidelog-0"))),
        ("tidelog-1-external", (true, pod("tidelog-1"))),
        ("tidelog-2-external", (true, pod("tidelog-2"))),
    ]);
    assert_eq!(services.collect::<BTreeMap<_, _>>(), expected);
    // Without these, Kubernetes would not start and name all pods at once, as the tests do.
    assert_eq!(set["podManagementPolicy"], "Parallel");
    assert_eq!(find(&manifests, "Service")["spec"]["clusterIP"], "None");
    let budget = json!({"maxUnavailable": 1, "selector": {"matchLabels": labels}});
    assert_eq!(find(&manifests, "PodDisruptionBudget")["spec"], budget);
}

#[test]
fn the_pods_get_the_remote_stores_credentials_from_a_secret_or_a_service_account() {
    let manifests = render("remoteStorage.secretName=keys,remoteStorage.serviceAccountName=role");
    let pod = &find(&manifests, "StatefulSet")["spec"]["template"]["spec"];
    let container = &pod["containers"][0];
    assert_eq!(pod["serviceAccountName"], "role");
    assert_eq!(container["envFrom"], json!([{"secretRef": {"name": "keys"}}]));
    let name = "TIDELOG_REMOTE_STORAGE_S3_INSTANCE_CREDENTIALS";
    assert!(list(&container["env"]).contains(&json!({"name": name, "value": "true"})));
    for (url, cloud) in [("az://a", "AZURE"), ("gs://a", "GCS")] {
        let values =
            format!(r"remoteStorage.serviceAccountName=a,settings.remote\.storage\.url={url}");
        let pod = pod_of(&render(&values));
        let name = format!("TIDELOG_REMOTE_STORAGE_{cloud}_INSTANCE_CREDENTIALS");
        assert!(
            list(&pod["containers"][0]["env"]).contains(&json!({"name": name, "value": "true"}))
        );
    }
}

#[test]
fn a_release_has_names_and_a_selector_of_its_own_unless_it_keeps_the_earlier_ones() {
    let [name, instance] = ["app.kubernetes.io/name", "app.kubernetes.io/instance"];
    for (values, expected, selector) in [
        ("enabled=true", "kafka-tidelog", json!({name: "tidelog", instance: "kafka"})),
        ("nameOverride=Log", "kafka-log", json!({name: "Log", instance: "kafka"})),
        ("fullnameOverride=log", "log", json!({name: "tidelog", instance: "kafka"})),
        ("legacyNames=true", "kafka", json!({name: "kafka"})),
    ] {
        let manifests = read_yaml(&run(helm(&["template", "kafka"], values), ""));
        let names = BTreeSet::from_iter(manifests.iter().map(|it| text(&it["metadata"]["name"])));
        assert_eq!(names, [expected, &format!("{expected}-bootstrap")].into(), "{values}");
        for (kind, path) in [
            ("StatefulSet", "/spec/selector/matchLabels"),
            ("StatefulSet", "/spec/template/metadata/labels"),
            ("Service", "/spec/selector"),
            ("PodDisruptionBudget", "/spec/selector/matchLabels"),
            ("NetworkPolicy", "/spec/podSelector/matchLabels"),
        ] {
            assert_eq!(find(&manifests, kind).pointer(path), Some(&selector), "{values}: {kind}");
        }
    }
}

#[test]
fn the_values_for_scheduling_security_and_additions_reach_the_pod() {
    let pod = pod_of(&render(
        "image.tag=20261230,antiAffinity=required,priorityClassName=high,storage.wal.size=1Gi,\
         podSecurityContext.runAsUser=,securityContext.readOnlyRootFilesystem=false,\
         extraEnv[0].name=A,extraVolumes[0].name=b,extraVolumeMounts[0].name=b",
    ));
    let required = "/affinity/podAntiAffinity/requiredDuringSchedulingIgnoredDuringExecution";
    for (path, expected) in [
        ("/containers/0/image", json!("YOUR_REGISTRY/tidelog:20261230")),
        (&format!("{required}/0/topologyKey"), json!("kubernetes.io/hostname")),
        ("/priorityClassName", json!("high")),
        ("/securityContext/runAsUser", Value::Null),
        ("/securityContext/runAsNonRoot", json!(true)),
        ("/containers/0/securityContext/readOnlyRootFilesystem", json!(false)),
        ("/containers/0/volumeMounts/1/name", json!("wal")),
        ("/containers/0/volumeMounts/2/name", json!("b")),
        ("/volumes/0/name", json!("b")),
    ] {
        assert_eq!(pod.pointer(path).unwrap_or(&Value::Null), &expected, "{path}");
    }
    assert_eq!(list(&pod["containers"][0]["env"]).last(), Some(&json!({"name": "A"})));
}

#[test]
fn the_pods_get_the_files_of_mirrors_from_a_secret() {
    for values in ["", ",tls.secretName=tls"] {
        let manifests = render(&format!("mirrors.secretName=sources{values}"));
        let pod = &find(&manifests, "StatefulSet")["spec"]["template"]["spec"];
        let volume = json!({"name": "mirrors", "secret": {"secretName": "sources"}});
        let mount = json!({"name": "mirrors", "mountPath": "/etc/tidelog/mirrors"});
        assert!(list(&pod["volumes"]).contains(&volume));
        assert!(list(&pod["containers"][0]["volumeMounts"]).contains(&mount));
    }
}

#[test]
fn a_way_back_runs_in_a_pod_that_reaches_the_nodes_and_that_no_service_selects() {
    for (values, secret, port) in [
        ("legacyNames=true", "sources", 9092),
        ("tls.secretName=tls,mirrors.copyBack.secretName=writers", "writers", 9095),
    ] {
        let manifests = render(&format!(
            "mirrors.secretName=sources,mirrors.copyBack.names={{Old_1}},{values}"
        ));
        let deployment = find(&manifests, "Deployment");
        assert_eq!(deployment["metadata"]["name"], "tidelog-copy-back-old-1");
        let pod = &deployment["spec"]["template"];
        let container = &pod["spec"]["containers"][0];
        let command = json!(["tidelog", "mirror", "copy-back", "--yes", "--", "Old_1"]);
        assert_eq!(container["command"], command);
        assert_eq!(pod["spec"]["volumes"][0]["secret"]["secretName"], secret);
        assert_eq!(pod["spec"]["securityContext"], pod_of(&manifests)["securityContext"]);
        let first_server = format!("tidelog-0.tidelog.default.svc.cluster.local:{port},");
        assert!(text(&container["env"][0]["value"]).starts_with(&first_server), "{container}");

        let selects = |selector: &Value| {
            let mut labels = selector.as_object().expect("labels").iter();
            labels.all(|(key, value)| pod["metadata"]["labels"][key] == *value)
        };
        assert!(!selects(&find(&manifests, "Service")["spec"]["selector"]), "{values}");
        let rules = list(&find(&manifests, "NetworkPolicy")["spec"]["ingress"]);
        let admits = |rule: &Value| {
            let from = &rule["from"][0]["podSelector"]["matchLabels"];
            list(&rule["ports"]).contains(&json!({"port": port}))
                && (from.is_null() || selects(from))
        };
        assert!(rules.iter().any(admits), "{values}");
    }
}

#[test]
fn the_registry_gets_a_port_and_the_clusters_tls() {
    for (values, listener) in [("", ":8081"), (",tls.secretName=tls", "https://:8081")] {
        let manifests = render(&format!("registry.enabled=true{values}"));
        let container =
            &find(&manifests, "StatefulSet")["spec"]["template"]["spec"]["containers"][0];
        let setting = json!({"name": "TIDELOG_REGISTRY_LISTENER", "value": listener});
        assert!(list(&container["env"]).contains(&setting));
        let open = &find(&manifests, "NetworkPolicy")["spec"]["ingress"][0]["ports"];
        assert!(list(open).contains(&json!({"port": 8081})));
        let port = json!({"name": "registry", "port": 8081});
        assert!(manifests.iter().any(|it| it["spec"]["ports"][1] == port));
    }
}

#[test]
fn the_alerts_select_the_job_of_the_pod_monitor() {
    let manifests = render(ALL_FEATURES);
    let endpoint = &find(&manifests, "PodMonitor")["spec"]["podMetricsEndpoints"][0];
    assert_eq!(endpoint["relabelings"][0], json!({"targetLabel": "job", "replacement": "east"}));
    let alerts = fs::read_to_string(deploy_file("../alerts.yml")).unwrap();
    let alerts = read_yaml(&alerts.replace("\"tidelog\"", "\"east\""));
    assert_eq!(find(&manifests, "PrometheusRule")["spec"], alerts[0]);
}

#[test]
fn the_rules_with_kafkas_names_come_with_the_labels_that_strimzi_selects() {
    let manifests = render(&format!("{ALL_FEATURES},monitoring.kafkaMetrics=true"));
    let monitor = find(&manifests, "PodMonitor");
    let name = monitor["metadata"]["name"].as_str().unwrap();
    let relabelings = monitor["spec"]["podMetricsEndpoints"][0]["relabelings"].as_array().unwrap();
    let pod_name = "__meta_kubernetes_pod_name";
    let expected = [
        json!({"targetLabel": "kubernetes_pod_name", "sourceLabels": [pod_name]}),
        json!({"targetLabel": "strimzi_io_cluster", "replacement": name}),
        json!({"targetLabel": "strimzi_io_name", "replacement": format!("{name}-kafka")}),
    ];
    assert_eq!(relabelings[2..], expected);
    let rules = fs::read_to_string(deploy_file("../kafka-metrics.yml")).unwrap();
    let rules = read_yaml(&rules.replace("\"tidelog\"", "\"east\""));
    let last = manifests.iter().rfind(|manifest| manifest["kind"] == "PrometheusRule").unwrap();
    assert_eq!(last["spec"], rules[0]);
}

#[test]
#[cfg_attr(feature = "no-mounts", ignore = "needs the right to mount")]
fn the_defaults_form_a_cluster_whose_hook_waits_while_another_pod_is_down() {
    let mut pods = Pods::start(&render("updates.canStopTimeoutSeconds=3"), MOUNTS);
    let hosts = || pods.containers.iter().map(|it| &it.host);
    let addresses: Vec<_> = hosts().map(|it| pods.deployment.address(it, CLIENT_PORT)).collect();
    for host in hosts() {
        wait_for_brokers(pods.deployment.port(host, CLIENT_PORT), &[0, 1, 2], &addresses);
    }
    // Waiting can't help this topic, but that must not end the wait for the other pod.
    let create = "tidelog topic create single --partitions 3 --replication-factor 1";
    run(pods.exec(create.split(' ')), "");
    pods.deployment.nodes[0].terminate();
    let started = Instant::now();
    let verdict = String::from_utf8(finish(pods.pre_stop(), "").stdout).unwrap();
    assert!(verdict.contains("would lose its majority"), "{verdict}");
    assert!(started.elapsed() >= Duration::from_secs(2), "bash counts whole seconds");
}

#[test]
#[cfg_attr(feature = "no-mounts", ignore = "needs the right to mount")]
fn tls_without_users_forms_a_cluster() {
    let (manifests, mounts) = (render("tls.secretName=tls"), tempfile::tempdir().unwrap());
    write_mounts(&manifests, mounts.path());
    Pods::start(&manifests, mounts.path().to_str().unwrap());
}

#[test]
#[cfg_attr(feature = "no-mounts", ignore = "needs the right to mount")]
fn secrets_zones_settings_and_external_addresses_reach_the_nodes() {
    let manifests = render(&format!(r"{ALL_FEATURES},settings.log\.retention\.bytes=5000000001"));
    let mounts = tempfile::tempdir().unwrap();
    write_mounts(&manifests, mounts.path());
    let mounts = mounts.path().to_str().unwrap();
    let pods = Pods::start(&manifests, mounts);
    let settings = run(pods.exec("tidelog config get log.retention.bytes -o json".split(' ')), "");
    assert!(settings.contains("5000000001"), "{settings}");

    let login = format!(
        "security.protocol=SASL_SSL\nssl.ca.location={mounts}/tls/ca.crt\n\
         sasl.mechanism=SCRAM-SHA-512\nsasl.username=admin\nsasl.password={PASSWORD}\n"
    );
    fs::write(format!("{mounts}/admin"), login).unwrap();
    let as_admin = |command: &str, port| {
        let address = pods.deployment.address(&pods.containers[0].host, port);
        let line = format!("tidelog {command} -b {address} --command-config {mounts}/admin");
        pods.exec(line.split(' '))
    };
    run(as_admin("produce orders --create", CLIENT_PORT), "first\n");
    assert_eq!(run(as_admin("consume orders", CLIENT_PORT), ""), "first\n");
    // The external names don't resolve here, so the command fails after it has listed the nodes.
    let status = String::from_utf8(finish(as_admin("status", 9094), "").stdout).unwrap();
    for node in 0..3 {
        let (address, rack) = (format!("tidelog-{node}.example.com:9094"), format!("zone-{node}"));
        assert!(status.lines().any(|it| it.contains(&address) && it.contains(&rack)), "{status}");
    }
}

/// The running pods of the chart.
struct Pods {
    deployment: Deployment,
    containers: Vec<Container>,
    /// The container in the pods' template.
    template: Value,
}

impl Pods {
    /// Starts the pods, and waits until their probes pass and the hook lets a pod stop.
    fn start(manifests: &[Value], mounts: &str) -> Pods {
        let set = find(manifests, "StatefulSet");
        let ordinals = 0..set["spec"]["replicas"].as_u64().expect("a number");
        let containers: Vec<_> = ordinals.map(|it| pod_container(set, it, mounts)).collect();
        let deployment = Deployment::start(containers.clone());
        let template = set["spec"]["template"]["spec"]["containers"][0].clone();
        for probe in ["readinessProbe", "livenessProbe"].map(|it| &template[it]["httpGet"]) {
            let port = list(&template["ports"]).iter().find(|it| it["name"] == probe["port"]);
            let port = port.and_then(|it| it["containerPort"].as_u64()?.try_into().ok());
            for Container { host, .. } in &containers {
                let port = deployment.port(host, port.expect("the probe's port"));
                wait_until(&format!("{probe} passes on {host}"), CLUSTER_TIMEOUT, || {
                    http::get(port, text(&probe["path"])).expect("a response").0 == 200
                });
            }
        }
        symlink(tidelog(), deployment.dir.path().join("tidelog")).expect("a link");
        let pods = Pods { deployment, containers, template };
        run(pods.exec(["tidelog", "status", "--wait"]), "");
        run(pods.pre_stop(), "");
        pods
    }

    fn pre_stop(&self) -> Command {
        self.exec(list(&self.template["lifecycle"]["preStop"]["exec"]["command"]).iter().map(text))
    }

    /// Returns a command that runs as if in the last pod. It resolves only the pods' names.
    fn exec<'a>(&self, words: impl IntoIterator<Item = &'a str>) -> Command {
        let Container { host, variables, .. } = self.containers.last().expect("a pod");
        let dir = self.deployment.dir.path();
        let script = "mount --bind hosts /etc/hosts && \
                      mount --bind hosts.rules /etc/nsswitch.conf && exec \"$@\"";
        let mut command = Command::new("unshare");
        if !rustix::process::getuid().is_root() {
            command.args(["--user", "--map-root-user"]);
        }
        command.args(["--mount", "sh", "-c", script, "sh"]).args(words).current_dir(dir);
        command.envs(variables.iter().map(|(name, it)| (name, self.deployment.rewrite(it, host))));
        command.env("PATH", format!("{}:/usr/bin:/bin", dir.display()));
        command
    }
}

/// `mounts` stands in for the directory below which the pod has its secrets.
fn pod_container(set: &Value, ordinal: u64, mounts: &str) -> Container {
    let pod = format!("{}-{ordinal}", text(&set["metadata"]["name"]));
    let zone = format!("zone-{ordinal}");
    let container = &set["spec"]["template"]["spec"]["containers"][0];
    let mut variables: BTreeMap<String, String> = BTreeMap::new();
    for variable in list(&container["env"]) {
        let value = match variable["valueFrom"]["fieldRef"]["fieldPath"].as_str() {
            Some("metadata.name") => pod.as_str(),
            Some("metadata.namespace") => NAMESPACE,
            Some("metadata.labels['topology.kubernetes.io/zone']") => zone.as_str(),
            _ => text(&variable["value"]),
        };
        // As in Kubernetes, `$(NAME)` refers only to the variables above.
        let mut expanded = value.replace(MOUNTS, mounts);
        for (name, earlier) in &variables {
            expanded = expanded.replace(&format!("$({name})"), earlier);
        }
        variables.insert(text(&variable["name"]).to_owned(), expanded);
    }
    let service = text(&set["spec"]["serviceName"]);
    Container {
        host: format!("{pod}.{service}.{NAMESPACE}.svc.cluster.local"),
        arguments: arguments_of(list(&container["command"]), &variables),
        variables,
        volume: text(&container["volumeMounts"][0]["mountPath"]).to_owned(),
    }
}

/// Runs a container's command with `echo` in place of `tidelog`, to learn the arguments.
fn arguments_of(words: &[Value], variables: &BTreeMap<String, String>) -> Vec<String> {
    let programs = tempfile::tempdir().expect("a temporary directory");
    let stand_in = programs.path().join("tidelog");
    symlink("/bin/echo", stand_in).expect("a link");
    let mut command = Command::new(text(&words[0]));
    command.args(words[1..].iter().map(text)).envs(variables);
    command.env("PATH", format!("{}:/bin", programs.path().display()));
    run(command, "").split_whitespace().map(str::to_owned).collect()
}

/// Writes the files of the volumes that the pods mount.
fn write_mounts(manifests: &[Value], dir: &Path) {
    let pod = &find(manifests, "StatefulSet")["spec"]["template"]["spec"];
    let local = |value| text(value).replace(MOUNTS, &dir.display().to_string());
    for mount in &list(&pod["containers"][0]["volumeMounts"])[1..] {
        let volume = list(&pod["volumes"]).iter().find(|it| it["name"] == mount["name"]);
        let (volume, path) = (volume.expect("the mount's volume"), local(&mount["mountPath"]));
        fs::create_dir(&path).expect("a directory");
        match volume["secret"]["secretName"].as_str() {
            Some("tls") => write_certificates(&path),
            Some("users") => fs::write(format!("{path}/admin"), PASSWORD).expect("a file"),
            _ => {
                let map = find(manifests, "ConfigMap");
                assert_eq!(volume["configMap"]["name"], map["metadata"]["name"]);
                for (name, content) in map["data"].as_object().expect("files") {
                    fs::write(format!("{path}/{name}"), local(content)).expect("a file");
                }
            }
        }
    }
}

fn write_certificates(dir: &str) {
    let node = format!(
        "-subj /CN=tidelog -keyout tls.key -out tls.crt -CA ca.crt -CAkey ca.key \
         -addext basicConstraints=CA:FALSE \
         -addext subjectAltName=DNS:*.tidelog.{NAMESPACE}.svc.cluster.local"
    );
    for arguments in ["-subj /CN=ca -keyout ca.key -out ca.crt", &node] {
        let mut openssl = Command::new("openssl");
        openssl.args("req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256".split(' '));
        openssl.args(arguments.split(' ')).current_dir(dir);
        run(openssl, "");
    }
}

fn pod_of(manifests: &[Value]) -> Value {
    find(manifests, "StatefulSet")["spec"]["template"]["spec"].clone()
}

fn render(values: &str) -> Vec<Value> {
    read_yaml(&run(helm(&["template", "tidelog"], values), ""))
}

fn helm(command: &[&str], values: &str) -> Command {
    let mut helm = on_path("helm");
    helm.args(command).arg(deploy_file("chart"));
    helm.args(["--set", "image.repository=YOUR_REGISTRY/tidelog", "--set", values]);
    helm
}

fn find<'a>(manifests: &'a [Value], kind: &str) -> &'a Value {
    manifests.iter().find(|it| it["kind"] == kind).unwrap_or_else(|| panic!("no {kind}"))
}
