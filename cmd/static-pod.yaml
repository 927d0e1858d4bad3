# This static pod runs gale-lb on a Kubernetes control plane machine, in front of the API servers. It needs no API server
# itself. docs/KUBERNETES-API-SERVER.md has the steps, and compose.yaml explains the privileges.
apiVersion: v1
kind: Pod
metadata:
  name: gale
  namespace: kube-system
spec:
  hostNetwork: true
  # Without an API server, the kubelet cannot look up the number of this class.
  priorityClassName: system-node-critical
  priority: 2000001000
  terminationGracePeriodSeconds: 15
  containers:
    - name: gale-lb
      image: localhost/gale:latest
      imagePullPolicy: Never
      env:
        # With this, gale's messages name the commands and fields of a pod instead of Docker's.
        - { name: container, value: kubernetes }
      # Set no CPU limit. A lease on a floating address lasts 250 ms, so a throttled gale-lb would lose it.
      resources:
        requests: { cpu: 500m, memory: 300Mi }
      # These probes restart a gale-lb that hangs. /healthz depends neither on a quorum nor on the API servers.
      # If you change web.port in lb.toml, change their port too.
      startupProbe:
        httpGet: { host: 127.0.0.1, port: 5556, path: /healthz }
        periodSeconds: 5
        timeoutSeconds: 5
        failureThreshold: 72
      livenessProbe:
        httpGet: { host: 127.0.0.1, port: 5556, path: /healthz }
        periodSeconds: 5
        timeoutSeconds: 5
        failureThreshold: 4
      securityContext:
        capabilities:
          drop: [ALL]
          add: [BPF, PERFMON, NET_ADMIN, NET_RAW, NET_BIND_SERVICE]
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        # Some default profiles forbid the system call bpf, or writing to /sys/fs/bpf.
        seccompProfile: { type: Unconfined }
        appArmorProfile: { type: Unconfined }
        seLinuxOptions: { type: spc_t }
      volumeMounts:
        - { name: config, mountPath: /etc/gale }
        - { name: state, mountPath: /var/lib/gale }
        - { name: old-state, mountPath: /var/lib/gale-old }
        - { name: bpf, mountPath: /sys/fs/bpf }
        - { name: sysctls, mountPath: /host/proc/sys/net }
        - { name: run, mountPath: /run }
        - { name: tmp, mountPath: /tmp }
  volumes:
    - { name: config, hostPath: { path: /etc/gale, type: DirectoryOrCreate } }
    - { name: state, hostPath: { path: /var/lib/gale, type: DirectoryOrCreate } }
    - { name: old-state, hostPath: { path: /var/lib/gale-old, type: DirectoryOrCreate } }
    - { name: bpf, hostPath: { path: /sys/fs/bpf, type: Directory } }
    - { name: sysctls, hostPath: { path: /proc/sys/net, type: Directory } }
    - { name: run, emptyDir: { medium: Memory } }
    - { name: tmp, emptyDir: { medium: Memory } }
