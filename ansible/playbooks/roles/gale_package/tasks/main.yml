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

- name: Give the machine a certificate
  ansible.builtin.import_tasks: certificate.yml
