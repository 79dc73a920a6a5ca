# shellcheck shell=bash
# Starts a Kubernetes cluster of one machine in the throw-away machine: etcd, the control plane,
# containerd, the kubelet, kube-proxy and CoreDNS. It enforces no network policy.
NODE=10.77.0.1
K=/lab/k8s

daemon() { setsid "$@" </dev/null >>"$K/$1.log" 2>&1 & }

start_control_plane() {
    mkdir -p $K && cd $K || return
    ip link add node0 type bridge && ip addr add $NODE/24 dev node0 && ip link set node0 up
    ip route add 10.78.0.0/24 dev node0 # the Services
    echo 1 >/proc/sys/net/ipv4/ip_forward
    openssl req -x509 -newkey rsa:2048 -nodes -keyout api.key -out api.crt -days 2 -subj /CN=kubernetes \
        -addext "subjectAltName=IP:127.0.0.1,IP:$NODE" 2>/dev/null
    local token
    token=$(openssl rand -hex 16)
    echo "$token,admin,admin,system:masters" >tokens.csv
    kubectl config set-cluster lab --server https://127.0.0.1:6443 --certificate-authority $K/api.crt
    kubectl config set-credentials admin --token "$token"
    kubectl config set-context lab --cluster lab --user admin
    kubectl config use-context lab

    daemon etcd --data-dir $K/etcd --unsafe-no-fsync
    daemon kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address $NODE \
        --tls-cert-file api.crt --tls-private-key-file api.key --token-auth-file tokens.csv --authorization-mode RBAC \
        --service-cluster-ip-range 10.78.0.0/24 --service-account-issuer lab \
        --service-account-key-file api.key --service-account-signing-key-file api.key \
        --kubelet-preferred-address-types InternalIP
    within 300 kubectl get --raw /readyz || return
    daemon kube-controller-manager --kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0 \
        --service-account-private-key-file api.key --root-ca-file api.crt --node-monitor-grace-period 300s
    # The scheduler can miss that a volume was bound, and would try again only after five minutes.
    daemon kube-scheduler --kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0 \
        --pod-max-in-unschedulable-pods-duration 5s
    cd /src || return
}

# The kubelet insists on writing these settings. It gets plain files, and the kernel keeps its values.
give_kubelet_plain_files() {
    local name
    for name in vm/overcommit_memory vm/panic_on_oom kernel/panic kernel/panic_on_oops kernel/keys/root_max{keys,bytes}; do
        cat "/proc/sys/$name" >"$K/${name##*/}" && mount --bind "$K/${name##*/}" "/proc/sys/$name"
    done
}

# Nothing here asks for a lower OOM score, or for a kernel setting outside the network namespace.
start_node() {
    mkdir -p $K/cni && cd $K || return
    cat >cni/pods.conflist <<END
{"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "bridge", "bridge": "pods0", "isDefaultGateway": true,
  "hairpinMode": true, "ipam": {"type": "host-local", "subnet": "10.79.0.0/24", "dataDir": "$K/addresses"}}]}
END
    cat >containerd.toml <<END
version = 2
root = "$K/containerd"
state = "/run/k8s-containerd"
grpc.address = "$K/containerd.sock"
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "lab.invalid/pause:1"
restrict_oom_score_adj = true
disable_apparmor = true
cni = {bin_dir = "/usr/lib/cni", conf_dir = "$K/cni"}
END
    cat >kubelet.yml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
containerRuntimeEndpoint: unix://$K/containerd.sock
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
oomScoreAdj: 0
failSwapOn: false
localStorageCapacityIsolation: false
evictionHard: {memory.available: 10Mi}
imageGCHighThresholdPercent: 100
clusterDNS: [$NODE]
clusterDomain: cluster.local
resolvConf: ""
END
    cat >Corefile <<END
cluster.local:53 in-addr.arpa:53 {
    kubernetes cluster.local in-addr.arpa {
        kubeconfig $KUBECONFIG lab
        ttl 30
    }
    cache 30
}
.:53 {
    template ANY ANY {
        rcode NXDOMAIN
    }
}
END
    give_kubelet_plain_files
    daemon containerd --config containerd.toml
    daemon kubelet --config kubelet.yml --kubeconfig "$KUBECONFIG" --root-dir $K/kubelet --cert-dir $K/pki --node-ip $NODE
    daemon kube-proxy --kubeconfig "$KUBECONFIG" --cluster-cidr 10.79.0.0/24 --oom-score-adj 0 \
        --conntrack-max-per-core 0 --conntrack-tcp-timeout-established 0 --conntrack-tcp-timeout-close-wait 0
    daemon coredns -conf Corefile
    cd /src || return
    within 300 kubectl wait --for condition=Ready node/lab --timeout 5s
}

# load_image NAME: copies an image from Docker.
load_image() { docker save "$1" | ctr --address $K/containerd.sock --namespace k8s.io images import -; }

make_pause_image() {
    tar -C /usr/bin -c busybox |
        docker import --change 'ENTRYPOINT ["/busybox", "sleep", "1d"]' - lab.invalid/pause:1 &&
        load_image lab.invalid/pause:1
}

# add_volumes NAME...: each looks like a new ext4 volume, which belongs to root.
add_volumes() {
    local name
    for name; do
        mkdir -p "/lab/volumes/$name" && mkdir -m 0700 "/lab/volumes/$name/lost+found"
        kubectl apply -f - <<END
apiVersion: v1
kind: PersistentVolume
metadata: {name: $name}
spec:
  capacity: {storage: 100Gi}
  accessModes: [ReadWriteOnce]
  local: {path: /lab/volumes/$name}
  nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: Exists}]}]}}
END
    done
}
