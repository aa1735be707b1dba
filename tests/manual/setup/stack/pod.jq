# Turns a namespace's objects into commands that give the StatefulSet's container its files and variables.
# No controller fills in the cluster secret, and one process needs none.
.items as $all
| def data($kind; $name): first($all[] | select(.kind == $kind and .metadata.name == $name).data) // error("no \($kind) \($name)");
  def secret($name): data("Secret"; $name) | map_values(@base64d);
  ($all[] | select(.kind == "StatefulSet").spec.template.spec) as $pod
| $pod.containers[0]
| (.env[] | .name as $name | .valueFrom.secretKeyRef // empty | @sh "export \($name)=\(secret(.name)[.key])"),
  (.volumeMounts[] as $mount
    | ($root + $mount.mountPath) as $dir
    | $pod.volumes[] | select(.name == $mount.name and .name != "cluster")
    | if .secret then secret(.secret.secretName) else data("ConfigMap"; .configMap.name) end
    | to_entries[]
    | @sh "mkdir -p \($dir); printf %s \(.value | gsub("/etc/"; $root + "/etc/")) >\($dir)/\(.key)")
