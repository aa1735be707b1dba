# A small imitation of the stack (stack/) on a real API server, with a real Prometheus and Alertmanager as processes.
# They and the targets listen on :9090, :9093, :8080 and :10250, and the cluster on :2379, :2380 and :6443.
need prometheus promtool alertmanager amtool
. "$MANUAL_SETUP/kubernetes.sh"
stack=$MANUAL_SETUP/stack pod=$MANUAL_STATE/pod
mkdir deploy prometheus-community
cp -r "$MANUAL_SETUP/../../../deploy/helm" deploy/
cp -r "$stack/chart" prometheus-community/kube-prometheus-stack

python3 "$stack/targets.py" "$cluster/cert" "$cluster/key" >"$MANUAL_STATE/targets.log" 2>&1 &
{
  for minutes in {180..10}; do echo "queue_length{job=\"outside\",instance=\"127.0.0.1:8080\"} 7 $((EPOCHSECONDS - 60 * minutes))"; done
  echo '# EOF'
} >"$MANUAL_STATE/history.om"
promtool tsdb create-blocks-from openmetrics "$MANUAL_STATE/history.om" "$MANUAL_STATE/prometheus"
prometheus --config.file="$stack/prometheus.yml" --storage.tsdb.path="$MANUAL_STATE/prometheus" \
  --web.listen-address=127.0.0.1:9090 >"$MANUAL_STATE/prometheus.log" 2>&1 &
alertmanager --config.file="$stack/chart/alertmanager.yaml" --storage.path="$MANUAL_STATE/alertmanager" \
  --web.listen-address=127.0.0.1:9093 --cluster.listen-address= >"$MANUAL_STATE/alertmanager.log" 2>&1 &

jq -n '("Prometheus", "Alertmanager", "ServiceMonitor", "PodMonitor", "PrometheusRule", "AlertmanagerConfig") as $kind
  | (if $kind == "AlertmanagerConfig" then "v1alpha1" else "v1" end) as $version
  | ($kind | ascii_downcase | sub("s$"; "se") + "s") as $plural
  | {apiVersion: "apiextensions.k8s.io/v1", kind: "CustomResourceDefinition", metadata: {name: "\($plural).monitoring.coreos.com"},
     spec: {group: "monitoring.coreos.com", scope: "Namespaced", names: {$kind, $plural}, versions: [{name: $version, served: true,
       storage: true, schema: {openAPIV3Schema: {type: "object", "x-kubernetes-preserve-unknown-fields": true}}}]}}' |
  kubectl create --validate=false -f -
kubectl wait --for=condition=Established crd --all
kubectl create --validate=false -f "$stack/cluster.yaml"
kubectl -n shop patch pod web --subresource=status -p '{"status": {"phase": "Running", "podIP": "127.0.0.1"}}'
helm -n monitoring install kube-prometheus-stack "$stack/chart" --set "token=$pod/token"
until amtool --alertmanager.url=http://127.0.0.1:9093 silence add -a reader -c known alertname=QueueLong; do sleep 1; done

# Runs the StatefulSet as one process with a local bucket. It gets the pods' volumes, below $pod, their variables from
# Secrets, and the rights of their service account.
start_pod() {
  if [ "$node" ]; then kill "$node" && wait "$node" || return; fi
  rm -rf "$pod" && mkdir "$pod" &&
    kubectl -n monitoring get statefulset,configmap,secret -o json >"$pod/objects" &&
    jq -r --arg root "$pod" -f "$stack/pod.jq" "$pod/objects" >"$pod/prepare" &&
    kubectl -n monitoring create token metrolith >"$pod/token" || return
  kubeconfig "$(cat "$pod/token")" >"$pod/kubeconfig"
  (
    . "$pod/prepare"
    sed -i '/^join:/d' "$pod/etc/metrolith/metrolith.yaml"
    exec metrolith serve --config "$pod/etc/metrolith/metrolith.yaml" --operator-kubeconfig-file "$pod/kubeconfig" \
      --data-dir "$MANUAL_STATE/data" --bucket "$MANUAL_STATE/bucket" --http 127.0.0.1:9009 --grpc 127.0.0.1:9095
  ) >>"$MANUAL_STATE/pod.log" 2>&1 &
  node=$!
  until curl -fs http://127.0.0.1:9009/-/ready; do kill -0 "$node" && sleep 0.5 || return; done
}

has_received() { grep -q "$1" "$MANUAL_STATE/targets.log"; }

# Stands in for the three commands that need a kubelet, and checks what Metrolith sends before and after the switch.
kubectl() {
  case "$3 $4" in
    port-forward*) exec sleep infinity ;;
    cp*) cp -r "$MANUAL_STATE/prometheus" "${*: -1}" ;;
    'rollout status')
      if [ ! "$is_switched" ] && has_received POST; then echo "Metrolith was not quiet" && return 1; fi
      start_pod
      ;;
    'annotate secret')
      is_switched=true
      until has_received 'POST /page .*Watchdog' && has_received 'POST /write Bearer far-away'; do sleep 0.5; done
      ! has_received 'QueueLong\|NoHistory' && ! grep enable_admin_api "$pod/etc/metrolith/metrolith.yaml" && command kubectl "$@"
      ;;
    *) command kubectl "$@" ;;
  esac
}
