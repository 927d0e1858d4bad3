# These tasks set gale_wireguard_keys, which maps each load balancer to its public key.
---
- name: Read the WireGuard key of every load balancer, and make those that are missing
  ansible.builtin.command: gale-ctl wireguard key
  delegate_to: "{{ item }}"
  loop: '{{ groups["load_balancers"] }}'
  register: gale_package_keys
  changed_when: false
  run_once: true

- name: Remember them for the configuration
  ansible.builtin.set_fact:
    gale_wireguard_keys: >-
      {{ dict(gale_package_keys.results | map(attribute="item") | zip(gale_package_keys.results | map(attribute="stdout")))
      }}
