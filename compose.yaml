# This starts gale-lb from the image that the Containerfile builds. docs/INSTALLING.md has the commands, and
# docs/reference/installation.md explains each option.
services:
  gale:
    image: localhost/gale
    container_name: gale
    restart: always
    stop_grace_period: 15s
    network_mode: host
    # These are the capabilities of the systemd unit. Docker 20.10 needs SYS_ADMIN in place of the first two.
    cap_drop: [ALL]
    cap_add: [BPF, PERFMON, NET_ADMIN, NET_RAW, NET_BIND_SERVICE]
    security_opt:
      - no-new-privileges
      # Some engines' default profiles forbid the system call bpf, or writing to /sys/fs/bpf.
      - seccomp=unconfined
      - apparmor=unconfined
      - label=disable
    read_only: true
    tmpfs: [/run, /tmp]
    volumes:
      - /etc/gale:/etc/gale
      - /var/lib/gale:/var/lib/gale
      # gale-ctl cluster reset moves keys and state here.
      - /var/lib/gale-old:/var/lib/gale-old
      # The next container finds the open connections here.
      - /sys/fs/bpf:/sys/fs/bpf
      # gale-lb changes the settings of ARP and of reserved ports. All other kernel settings stay read-only.
      - /proc/sys/net:/host/proc/sys/net
    # A lease on a floating address lasts 250 ms, so gale-lb must not wait that long for a processor. This ranks it
    # only among the other members of the engine's control group.
    cpu_shares: 20480
    logging:
      driver: json-file
      options:
        max-size: 50m
