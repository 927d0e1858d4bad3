---
- name: See whether there is a package
  ansible.builtin.assert:
    that: gale_package_file | length > 0
    fail_msg: >-
      There is no package for {{ ansible_facts.distribution }} {{ ansible_facts.distribution_version }} in build/deb: run
      scripts/deb on a machine with that release, and bring what it builds here
    quiet: true

- name: Copy the package
  ansible.builtin.copy:
    src: "{{ gale_package_file }}"
    dest: /var/cache/apt/archives/{{ gale_package_file | basename }}
    owner: root
    group: root
    mode: "0644"

- name: Install, and update the package lists only if that fails
  block:
    - name: Install the package
      ansible.builtin.apt:
        deb: /var/cache/apt/archives/{{ gale_package_file | basename }}
        install_recommends: false
      notify: Another version of gale is installed
  rescue:
    - name: Update the package lists
      ansible.builtin.apt:
        update_cache: true

    - name: Install the package with what it needs
      ansible.builtin.apt:
        deb: /var/cache/apt/archives/{{ gale_package_file | basename }}
        install_recommends: false
      notify: Another version of gale is installed

- name: Create the certificate authority
  ansible.builtin.command:
    argv: ["{{ gale_package_ctl }}", tls, init, --directory, "{{ gale_authority }}"]
    creates: "{{ gale_authority }}/ca.key"
  delegate_to: localhost
  become: false
  run_once: true

- name: Check which certificate authority the machine trusts
  ansible.builtin.stat:
    path: /etc/gale/tls/ca.crt
  register: gale_package_known

- name: Stop if the machine trusts a different authority
  ansible.builtin.assert:
    that:
      - not gale_package_known.stat.exists or gale_package_known.stat.checksum ==
        lookup("ansible.builtin.file", gale_authority ~ "/ca.crt", rstrip=false) | hash("sha1")
    fail_msg: >-
      /etc/gale/tls/ca.crt is of another authority than the one in {{ gale_authority }}. Bring that authority's folder
      there, or follow docs/CLUSTERS.md#replacing-the-authority to change it.
    quiet: true

- name: Issue the machine's certificate, or renew it if it expires soon
  ansible.builtin.command:
    argv:
      - "{{ gale_package_ctl }}"
      - tls
      - issue
      - "{{ gale_package_role }}"
      - "{{ gale_package_holder }}"
      - --renew-within={{ gale_package_renew_within }}
      - --directory={{ gale_authority }}
  register: gale_package_issued
  changed_when: not gale_package_issued.stdout.endswith("kept")
  delegate_to: localhost
  become: false

# Running programs reload their certificates without a restart.
- name: Hand out certificates
  ansible.builtin.copy:
    src: "{{ gale_authority }}/{{ item.from }}"
    dest: /etc/gale/tls/{{ item.to }}
    owner: root
    group: gale
    mode: "0640"
  loop:
    - {from: ca.crt, to: ca.crt}
    - {from: "{{ gale_package_holder }}.crt", to: machine.crt}
    - {from: "{{ gale_package_holder }}.key", to: machine.key}
  loop_control:
    label: "{{ item.to }}"
