# Starts a real API server with RBAC, and points kubectl and Helm at it. No controller or kubelet runs.
for tool in etcd kubernetes helm kubectl; do PATH=$METROLITH_TOOLS/$tool/bin:$PATH; done
need etcd kube-apiserver helm kubectl jq openssl
cluster=$MANUAL_STATE/cluster
mkdir "$cluster"
openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=cluster -addext subjectAltName=IP:127.0.0.1 \
  -addext basicConstraints=CA:false -keyout "$cluster/key" -out "$cluster/cert"
echo admin-token,admin,1,system:masters >"$cluster/tokens"
env -C "$cluster" etcd --unsafe-no-fsync --listen-client-urls=http://127.0.0.1:2379 \
  --advertise-client-urls=http://127.0.0.1:2379 --listen-peer-urls=http://127.0.0.1:2380 >"$cluster/etcd.log" 2>&1 &
env -C "$cluster" GOGC=400 kube-apiserver --etcd-servers=http://127.0.0.1:2379 --bind-address=127.0.0.1 \
  --advertise-address=127.0.0.1 --endpoint-reconciler-type=none --service-cluster-ip-range=127.1.0.0/24 \
  --tls-cert-file=cert --tls-private-key-file=key --service-account-key-file=key --service-account-signing-key-file=key \
  --service-account-issuer=https://127.0.0.1:6443 --token-auth-file=tokens --authorization-mode=RBAC \
  --disable-admission-plugins=ServiceAccount >"$cluster/apiserver.log" 2>&1 &

kubeconfig() { # token
  cat <<END
current-context: c
contexts: [{name: c, context: {cluster: c, user: u}}]
clusters: [{name: c, cluster: {server: "https://127.0.0.1:6443", certificate-authority: $cluster/cert}}]
users: [{name: u, user: {token: $1}}]
END
}
export KUBECONFIG=$cluster/kubeconfig
kubeconfig admin-token >"$KUBECONFIG"
until curl -fs --cacert "$cluster/cert" https://127.0.0.1:6443/readyz; do sleep 1; done
