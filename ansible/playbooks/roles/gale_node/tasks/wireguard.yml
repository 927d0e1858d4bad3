# The invitation is kept on the node, so that a second run changes nothing. By then its key is no longer valid.
---
- name: Collect the WireGuard keys
  ansible.builtin.include_role:
    name: gale_package
    tasks_from: wireguard_keys

- name: See whether the node was invited before
  ansible.builtin.stat:
    path: /etc/gale/invitation.json
  register: gale_node_invited

- name: Invite the node
  ansible.builtin.command: gale-ctl node invite {{ gale_node_name }} -o json
  delegate_to: '{{ groups["load_balancers"][0] }}'
  register: gale_node_invite
  changed_when: true
  no_log: true
  when: not gale_node_invited.stat.exists

- name: Keep the invitation
  ansible.builtin.copy:
    content: "{{ gale_node_invite.stdout }}"
    dest: /etc/gale/invitation.json
    owner: root
    group: gale
    mode: "0640"
  no_log: true
  when: not gale_node_invited.stat.exists

- name: Read the invitation
  ansible.builtin.slurp:
    src: /etc/gale/invitation.json
  register: gale_node_kept
  no_log: true

- name: Use it for the configuration
  ansible.builtin.set_fact:
    gale_node_invitation: "{{ gale_node_kept.content | b64decode | from_json }}"
  no_log: true
