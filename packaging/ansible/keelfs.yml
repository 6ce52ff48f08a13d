# Sets up the servers and clients of one cluster. docs/guides/ansible.md describes the inventory.
# It only adds: it never removes a node, a volume, a grant or a mount.

- name: Install KeelFS and the certificates
  hosts: keelfs_servers:keelfs_clients
  gather_facts: false
  any_errors_fatal: true
  vars: &shared
    # Absolute, because `is exists` reads other paths differently from the modules that write the marker files.
    secrets: "{{ keelfs_secrets | default(inventory_dir ~ '/secrets') | expanduser | realpath }}"
    is_server: "{{ 'keelfs_servers' in group_names }}"
    is_client: "{{ 'keelfs_clients' in group_names }}"
    node: "{{ inventory_hostname }}"
    client: mount-{{ inventory_hostname }}
    unit: keelfs-meta@{{ node }}.service
    servers: "{{ groups.keelfs_servers | map('extract', hostvars, 'keelfs_address') | join(',') }}"
    package: /var/cache/keelfs{{ keelfs_package | splitext | last }}
    as_admin: env KEELFS_CONFIG={{ secrets | quote }}/keelfs.toml keelfs
    node_options: --data /var/lib/keelfs/{{ node }} --name {{ node }} --listen {{ keelfs_address }}:7420 --certs /etc/keelfs
    credentials: |
      {% for name, value in keelfs_credentials | default({}) | dictsort %}
      {{ name }}={{ value | string | to_json(ensure_ascii=false) }}
      {% endfor %}
  tasks:
    - name: Check the host's CA certificate
      ansible.builtin.stat: {path: /etc/keelfs/ca.crt, follow: true}
      become: true
      register: its_ca

    - name: Check the cluster's CA certificate
      ansible.builtin.stat: {path: "{{ secrets }}/ca.crt", follow: true}
      delegate_to: localhost
      run_once: true
      register: our_ca

    - name: Refuse hosts of another cluster
      ansible.builtin.fail:
        msg: /etc/keelfs/ca.crt is not {{ secrets }}/ca.crt. Set keelfs_secrets to the directory with this cluster's CA.
      when: its_ca.stat.exists and its_ca.stat.checksum != our_ca.stat.checksum | default('')

    - name: Refuse server names that collide with other certificates
      ansible.builtin.fail:
        msg: A server cannot be called {{ node }}. Rename it in the inventory.
      when: is_server and node is match('(ca|admin|mount-.*)$')

    # systemd would report the mount unit as active, and users would write to the wrong file system.
    - name: Refuse mountpoints that another file system uses
      ansible.builtin.shell: |
        path={{ item.path | quote }}
        if findmnt -Cno SOURCE -t noautofs -M "$path" | grep -vx 'keel://[^/]*/'{{ item.volume | quote }} ||
          findmnt --fstab -Cno SOURCE -M "$path" | grep -v ^keel://; then
          echo "$path has another file system or volume. Unmount it, and remove it from /etc/fstab." >&2
          exit 1
        fi
      loop: &mounts "{{ keelfs_mounts | default([]) }}"
      changed_when: false
      when: is_client

    - name: Create the cluster's secrets
      delegate_to: localhost
      run_once: true
      block:
        - name: Create their directory
          ansible.builtin.file: {path: "{{ secrets }}", state: directory, mode: "0700"}

        - name: Create the CA
          ansible.builtin.command:
            cmd: keelfs cluster certs init {{ secrets | quote }}
            creates: "{{ secrets }}/ca.crt"

        - name: Create the administrator's certificate
          ansible.builtin.command:
            cmd: keelfs cluster certs client admin --dir {{ secrets | quote }}
            creates: "{{ secrets }}/admin.crt"

        - name: Write the administrator's settings
          ansible.builtin.copy:
            dest: "{{ secrets }}/keelfs.toml"
            mode: "0600"
            content: |
              tls_ca = "{{ secrets }}/ca.crt"
              tls_cert = "{{ secrets }}/admin.crt"
              tls_key = "{{ secrets }}/admin.key"
              recovery_dir = "{{ secrets }}/recovery"

    - name: Create the node's certificate
      ansible.builtin.command:
        cmd: keelfs cluster certs node {{ node }} --host {{ keelfs_address }} --dir {{ secrets | quote }}
        creates: "{{ secrets }}/{{ node }}.crt"
      delegate_to: localhost
      when: is_server

    - name: Create the client's certificate
      ansible.builtin.command:
        cmd: keelfs cluster certs client {{ client }} --dir {{ secrets | quote }}
        creates: "{{ secrets }}/{{ client }}.crt"
      delegate_to: localhost
      when: is_client

    - name: Prepare the host
      become: true
      diff: false
      block:
        - name: Copy the package
          ansible.builtin.copy: {src: "{{ keelfs_package }}", dest: "{{ package }}", mode: "0644"}

        - name: Install the .deb
          ansible.builtin.apt: {deb: "{{ package }}"}
          when: not package.endswith('.rpm')

        - name: Install the .rpm
          ansible.builtin.dnf: {name: "{{ package }}", disable_gpg_check: true} # the package is not signed
          when: package.endswith('.rpm')

        - name: Copy the CA's certificate
          ansible.builtin.copy: {src: "{{ secrets }}/ca.crt", dest: /etc/keelfs/, mode: "0644"}

        - name: Copy the node's certificate
          ansible.builtin.copy: {src: "{{ secrets }}/{{ node }}.{{ item }}", dest: /etc/keelfs/, owner: keelfs, mode: "0600"}
          loop: [key, crt]
          when: is_server

        - name: Write the node's credentials
          ansible.builtin.copy:
            dest: /etc/keelfs/meta-{{ node }}.env
            mode: "0600"
            content: |
              OPTIONS={{ keelfs_server_options | default('') }}
              {{ credentials }}
          when: is_server

        - name: Copy the client's certificate
          ansible.builtin.copy: {src: "{{ secrets }}/{{ client }}.{{ item }}", dest: /etc/keelfs/, mode: "0600"}
          loop: [key, crt]
          when: is_client

        - name: Write the client's credentials
          ansible.builtin.copy:
            dest: /etc/keelfs/fstab.env
            mode: "0600"
            content: |
              KEELFS_TLS_CA=/etc/keelfs/ca.crt
              KEELFS_TLS_CERT=/etc/keelfs/{{ client }}.crt
              KEELFS_TLS_KEY=/etc/keelfs/{{ client }}.key
              {{ credentials }}
          when: is_client

        - name: Look for the node's data
          ansible.builtin.stat: {path: "/var/lib/keelfs/{{ node }}/node.json"}
          register: keelfs_data
          when: is_server

        # Start them together, because a stopped cluster responds only once a majority is running.
        - name: Start the nodes that exist
          ansible.builtin.systemd: &started {name: "{{ unit }}", state: started, enabled: true}
          when: is_server and keelfs_data.stat.exists

        # In a cluster that was set up by hand, the nodes' names may differ from the inventory's.
        - name: Look for nodes of any name
          ansible.builtin.command: find -L /var/lib/keelfs -maxdepth 2 -name node.json
          register: any_node
          changed_when: false

        - name: Record that the cluster exists
          ansible.builtin.copy: &noted
            dest: "{{ secrets }}/cluster-exists"
            mode: "0600"
            content: "While this file exists, the playbook creates no new cluster, even if all servers are empty.\n"
          become: false
          delegate_to: localhost
          when: is_server and any_node.stdout != ''

- name: Add the new nodes, one at a time
  hosts: keelfs_servers
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  vars: *shared
  tasks:
    - name: Create the cluster
      ansible.builtin.command: keelfs cluster init {{ node_options }}
      become: true
      register: founding
      when:
        - (secrets ~ '/cluster-exists') is not exists
        - ansible_play_hosts_all | length == groups.keelfs_servers | length # --limit could hide the servers that have data

    - name: Record that the cluster exists
      ansible.builtin.copy: *noted
      delegate_to: localhost
      when: founding is changed

    - name: Join the cluster
      become: true
      when: founding is skipped and not keelfs_data.stat.exists
      block:
        - name: Copy the administrator's certificate temporarily
          ansible.builtin.copy: {src: "{{ secrets }}/admin.{{ item }}", dest: /run/keelfs-join/, mode: "0600"}
          diff: false
          loop: [key, crt]

        - name: Add the node
          ansible.builtin.command: keelfs cluster add {{ servers }} {{ node_options }}
          environment:
            KEELFS_TLS_CA: /etc/keelfs/ca.crt
            KEELFS_TLS_CERT: /run/keelfs-join/admin.crt
            KEELFS_TLS_KEY: /run/keelfs-join/admin.key
      always:
        - name: Remove the administrator's certificate
          ansible.builtin.file: {path: /run/keelfs-join, state: absent}

    - name: Start the node
      ansible.builtin.systemd: *started
      become: true
      when: not keelfs_data.stat.exists

    - name: Wait for a leader
      ansible.builtin.command: "{{ as_admin }} status --json {{ servers }}"
      delegate_to: localhost
      register: status
      until: status.stdout != '' and (status.stdout | from_json).leader != ''
      retries: 30
      delay: 2
      changed_when: false
      failed_when: status.rc not in [0, 3]

    - name: Make the node a voter
      ansible.builtin.command: "{{ as_admin }} cluster promote {{ node }} {{ servers }}"
      delegate_to: localhost
      when: node not in (status.stdout | from_json).nodes | selectattr('voter') | map(attribute='name')

- name: Restart the nodes that are out of date, one at a time
  hosts: keelfs_servers
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  vars: *shared
  tasks:
    # Unlike a handler, this also finds what an interrupted run has changed.
    - name: Find what has changed since the node started
      ansible.builtin.shell: >-
        find /usr/lib/keelfs/bin/python /etc/keelfs/meta-{{ node }}.env /etc/keelfs/{{ node }}.crt
        -newermt "$(systemctl show --timestamp=us+utc -P ExecMainStartTimestamp {{ unit }})"
      become: true
      register: newer
      changed_when: false

    - name: Restart the node while all others are healthy
      when: newer.stdout != ''
      block:
        # Failing backups do not block the restart, which may load the credentials that they lack.
        - &all_work
          name: Wait until all voters are healthy
          ansible.builtin.command: "{{ as_admin }} status --json {{ servers }}"
          delegate_to: localhost
          register: status
          vars:
            cluster: "{{ status.stdout | from_json }}"
          until: cluster.leader != '' and cluster.may_lose == cluster.nodes | selectattr('voter') | list | length - cluster.quorum
          retries: 60
          delay: 2
          changed_when: false
          failed_when: status.rc not in [0, 3]

        - name: Restart the node
          ansible.builtin.systemd: {name: "{{ unit }}", state: restarted}
          become: true

        - *all_work

- name: Create the volumes, and mount them
  hosts: keelfs_servers:keelfs_clients
  gather_facts: false
  vars: *shared
  tasks:
    - name: Prepare the cluster
      delegate_to: localhost
      run_once: true
      block:
        - name: List the volumes
          ansible.builtin.command: "{{ as_admin }} volume list --json {{ servers }}"
          register: volumes
          changed_when: false

        # With `environment`, Ansible would show the credentials in the list of processes.
        - name: Create the volumes
          ansible.builtin.command:
            cmd: sh
            stdin: |
              {% for name, value in keelfs_credentials | default({}) | dictsort %}
              export {{ name }}={{ value | quote }}
              {% endfor %}
              {{ as_admin }} format keel://{{ servers }}/{{ item.name }} --store {{ item.store | quote }} {{ item.options | default('') }}
          vars: {ansible_pipelining: true}
          loop: "{{ keelfs_volumes | default([]) }}"
          when: item.name not in volumes.stdout | from_json | map(attribute='name')
          no_log: true
          register: formatted
          failed_when: false

        - name: Report the volumes that were not created
          ansible.builtin.fail:
            msg: "{{ failures | map(attribute='stderr') | list }}"
          vars:
            failures: "{{ formatted.results | selectattr('rc', 'defined') | selectattr('rc') | list }}"
          when: failures | length > 0

        - name: List the grants
          ansible.builtin.command: "{{ as_admin }} grant list --json {{ servers }}"
          register: grants
          changed_when: false

    - name: Set up the mounts
      when: is_client
      block:
        - name: Allow the client to mount
          ansible.builtin.command: "{{ as_admin }} grant add {{ client }} keel://{{ servers }}/{{ item.volume }}"
          delegate_to: localhost
          loop: *mounts
          when:
            - (secrets ~ '/' ~ client ~ '@' ~ item.volume ~ '.granted') is not exists
            - item.volume not in grants.stdout | from_json | selectattr('name', 'eq', client) | map(attribute='volume')

        - name: Record the grant
          ansible.builtin.copy:
            dest: "{{ secrets }}/{{ client }}@{{ item.volume }}.granted"
            mode: "0600"
            content: "While this file exists, the playbook does not add this grant again, so a revocation holds.\n"
          delegate_to: localhost
          loop: *mounts

        - name: Add the mounts to fstab
          ansible.builtin.lineinfile:
            path: /etc/fstab
            regexp: ^keel://\S+\s+{{ item.path | regex_escape }}\s
            line: keel://{{ servers }}/{{ item.volume }} {{ item.path }} keelfs {{ options | select | join(',') }} 0 0
          vars:
            options:
              - _netdev,nofail,x-systemd.mount-timeout=0,credentials=/etc/keelfs/fstab.env,takeover
              - "{{ 'x-systemd.after=' ~ unit if is_server else '' }}"
              - "{{ item.options | default('') }}"
          become: true
          loop: *mounts

        # Through systemd, so that the mount's process does not belong to this login.
        - name: Mount
          ansible.builtin.shell: |
            systemctl daemon-reload
            systemctl is-active {{ item.path | quote }} || timeout 120 systemctl start {{ item.path | quote }}
          become: true
          loop: *mounts
          register: mounted
          changed_when: mounted.stdout != 'active'
