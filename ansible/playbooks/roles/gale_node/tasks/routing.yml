---
- name: Wait for the node
  block:
    - name: Poll until the node gets traffic, or an operator has drained it
      ansible.builtin.command:
        argv:
          - gale-ctl
          - node
          - list
          - --output=json
      delegate_to: '{{ groups["load_balancers"] | first }}'
      register: gale_node_list
      changed_when: false
      until:
        - gale_node_list.rc == 0
        - gale_node_list.stdout | from_json | selectattr("id", "equalto", gale_node_name)
          | selectattr("phase", "in", ["routing", "draining"]) | length == 1
      retries: 60
      delay: 1
  rescue:
    - name: Report why the node gets no traffic
      ansible.builtin.fail:
        msg: >-
          Node {{ gale_node_name }} gets no traffic:
          {{ gale_node_list.stdout | default(gale_node_list.msg) }}{{ gale_node_list.stderr | default("") }}
