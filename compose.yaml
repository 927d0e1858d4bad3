# This starts gale-lb from the image that the Containerfile builds. docs/INSTALLING.md has the commands. These options
# do not isolate gale from the host: it can load BPF programs, and controls the host's network.
services:
  gale:
    image: localhost/gale
    container_name: gale
    restart: always
    stop_grace_period: 15s
    # gale attaches its programs to the host's interfaces.
    network_mode: host
    # These are the capabilities of the systemd unit. Docker 20.10 needs SYS_ADMIN in place of the first two.
    # The engines give them only to root, so do not set `user`.
    cap_drop: [ALL]
    cap_add: [BPF, PERFMON, NET_ADMIN, NET_RAW, NET_BIND_SERVICE]
    security_opt:
      - no-new-privileges
      # Podman 4.3 refuses the system call bpf otherwise. With the other tested engines, you can leave this out.
      - seccomp=unconfined
      # The engines' AppArmor profiles forbid writing to /sys/fs/bpf, and SELinux confines containers in a similar way.
      - apparmor=unconfined
      - label=disable
    read_only: true
    tmpfs: [/run, /tmp]
    volumes:
      - /etc/gale:/etc/gale
      # This has the Raft log. If you change state.directory, mount that folder instead.
      - /var/lib/gale:/var/lib/gale
      # gale-ctl cluster reset moves keys and state here.
      - /var/lib/gale-old:/var/lib/gale-old
      # The next container finds the open connections here. The host must have a BPF file system there, as with systemd.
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
