# gale renews the certificates in gale_package_folder by itself, so these tasks leave a usable one alone.
---
- name: Create the certificate authority
  ansible.builtin.command:
    argv: ["{{ gale_package_ctl }}", tls, init, --directory, "{{ gale_authority }}"]
    creates: "{{ gale_authority }}/ca.key"
  delegate_to: localhost
  become: false
  run_once: true

# The first file stays as it was handed out, whereas gale extends the second one after some years.
- name: Check which certificate authority the machine trusts
  ansible.builtin.stat:
    path: "{{ item }}/ca.crt"
  loop: ["{{ gale_package_tls }}", "{{ gale_package_folder }}"]
  register: gale_package_known

- name: Stop if the machine trusts a different authority
  vars:
    ours: '{{ lookup("ansible.builtin.file", gale_authority ~ "/ca.crt", rstrip=false) | hash("sha1") }}'
    known: '{{ gale_package_known.results | map(attribute="stat") | selectattr("exists") | list }}'
  ansible.builtin.assert:
    that: not known or known[0].checksum == ours
    fail_msg: >-
      {{ known[0].path | default("") }} is of another authority than the one in {{ gale_authority }}. Bring that
      authority's folder there, or follow docs/INSTALLING.md#certificates to change it.
    quiet: true

- name: Make the folder in which gale may replace certificates
  ansible.builtin.file:
    path: "{{ gale_package_folder }}"
    state: directory
    owner: "{{ gale_package_user }}"
    mode: "0700"

- name: Hand out the authority, and its key to load balancers
  ansible.builtin.copy:
    src: "{{ gale_authority }}/{{ item }}"
    dest: "{{ gale_package_folder }}/{{ item }}"
    owner: "{{ gale_package_user }}"
    mode: "0600"
    force: false
  diff: false
  loop: '{{ ["ca.crt", "ca.key"] if gale_package_role == "lb" else ["ca.crt"] }}'

- name: Note which authority that was
  ansible.builtin.copy:
    src: "{{ gale_authority }}/ca.crt"
    dest: "{{ gale_package_tls }}/ca.crt"
    mode: "0644"

- name: Look for a certificate that the playbooks of gale 0.9 have handed out
  ansible.builtin.stat:
    path: "{{ gale_package_tls }}/machine.crt"
  register: gale_package_earlier

- name: Keep that certificate and its key
  ansible.builtin.copy:
    remote_src: true
    src: "{{ gale_package_tls }}/{{ item }}"
    dest: "{{ gale_package_folder }}/{{ item }}"
    owner: "{{ gale_package_user }}"
    mode: "0600"
    force: false
  diff: false
  loop: [machine.key, machine.crt]
  when: gale_package_earlier.stat.isreg | default(false)

- name: Read the machine's certificate
  ansible.builtin.command:
    argv: [gale-ctl, tls, show, "{{ gale_package_folder }}/machine.crt", --output=json]
  register: gale_package_shown
  changed_when: false
  failed_when: false
  check_mode: false

- name: Issue a certificate if the machine has no usable one
  vars:
    present: '{{ gale_package_shown.stdout | from_json if gale_package_shown.rc == 0 else {} }}'
    is_valid: '{{ present.name | default("") == gale_package_holder and present.role == gale_package_role }}'
    days_left: '{{ (present.valid_until[:10] | to_datetime("%Y-%m-%d") - now(utc=true)).days }}'
  # gale has had no chance yet to renew a certificate from 0.9.
  when: >-
    not is_valid | bool
    or (not gale_package_earlier.stat.isreg | default(false) and days_left | int < gale_package_renew_within | int)
  block:
    # The key is always new, because the machine's earlier one may have been revoked.
    - name: Issue the certificate
      ansible.builtin.command:
        argv:
          - "{{ gale_package_ctl }}"
          - tls
          - issue
          - "{{ gale_package_role }}"
          - "{{ gale_package_holder }}"
          - --directory={{ gale_authority }}
      changed_when: true
      delegate_to: localhost
      become: false

    # Once a load balancer has been removed, a cluster accepts only recorded certificates. A new cluster does not run
    # yet and needs no record, so this may fail.
    - name: Record the certificate in the cluster
      ansible.builtin.shell:
        cmd: file=$(mktemp) && cat >"$file" && gale-ctl tls admit "$file"; code=$?; rm -f "$file"; exit $code
        stdin: '{{ lookup("ansible.builtin.file", gale_authority ~ "/" ~ gale_package_holder ~ ".crt") }}'
      delegate_to: "{{ item }}"
      loop: '{{ groups["load_balancers"] }}'
      register: gale_package_recorded
      changed_when: false
      failed_when: false
      ignore_unreachable: true

    - name: Stop if the cluster might refuse the new certificate
      ansible.builtin.assert:
        that: >-
          gale_package_recorded.results | selectattr("rc", "defined") | selectattr("rc", "equalto", 0) | list | length
          or (gale_package_role == "lb" and not is_valid | bool)
        fail_msg: >-
          No load balancer has recorded the certificate of {{ gale_package_holder }}. Run lb.yml first:
          {{ gale_package_recorded.results | map(attribute="stderr", default="unreachable") | join("; ") }}
        quiet: true
      when: not ansible_check_mode

    # Running programs reload their certificates without a restart.
    - name: Hand out the certificate
      ansible.builtin.copy:
        src: "{{ gale_authority }}/{{ gale_package_holder }}.{{ item }}"
        dest: "{{ gale_package_folder }}/machine.{{ item }}"
        owner: "{{ gale_package_user }}"
        mode: "0600"
      diff: false
      loop: [key, crt]

- name: Let scripts find the renewed certificate in one place on every machine
  ansible.builtin.file:
    src: "{{ gale_package_folder }}/{{ item }}"
    dest: "{{ gale_package_tls }}/{{ item }}"
    state: link
    force: true
    follow: false
  loop: [machine.key, machine.crt]
