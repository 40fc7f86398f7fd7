# Ansible's S3 modules, with their defaults. `s3_object` asks for AES256.
- hosts: localhost
  gather_facts: false
  module_defaults:
    group/amazon.aws.aws:
      endpoint_url: "{{ lookup('env', 'AWS_ENDPOINT_URL') }}"
      region: "{{ lookup('env', 'AWS_DEFAULT_REGION') }}"
  tasks:
    - amazon.aws.s3_bucket: {name: by-ansible, versioning: true, tags: {team: web}}
      register: made
    - amazon.aws.s3_bucket: {name: by-ansible, versioning: true, tags: {team: web}}
      register: again
    - ansible.builtin.assert: {that: ["made.changed", "not again.changed"]}
    - amazon.aws.s3_object: {bucket: by-ansible, object: a/b c.yml, src: "{{ playbook_dir }}/playbook.yml", mode: put}
    - amazon.aws.s3_object: {bucket: by-ansible, object: a/b c.yml, dest: "{{ folder }}/back.yml", mode: get}
    - amazon.aws.s3_object_info: {bucket_name: by-ansible, object_name: a/b c.yml}
    - community.aws.s3_lifecycle: {name: by-ansible, expiration_days: 30, prefix: logs/, status: enabled}
    - amazon.aws.s3_bucket: {name: by-ansible, state: absent, force: true}
