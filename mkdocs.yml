site_name: DWCP
site_description: A replicated key-value store that stays correct even when some servers are compromised
docs_dir: docs
site_dir: build/site
strict: true
use_directory_urls: false
theme:
  name: material
  font: false  # the site loads nothing from other hosts
  logo: assets/logo.svg  # docs/site.py adds the files in assets/
  favicon: assets/logo.svg
  features: [navigation.sections, navigation.top, content.code.copy, search.suggest]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: custom
      accent: custom
      toggle: {icon: material/weather-night, name: Dark}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: custom
      accent: custom
      toggle: {icon: material/weather-sunny, name: Light}
extra_css: [assets/site.css]
markdown_extensions:
  - admonition
  - attr_list
  - tables
  - toc: {permalink: true}
  - pymdownx.highlight
  - pymdownx.superfences:
      custom_fences:
        - {name: mermaid, class: mermaid, format: !!python/name:pymdownx.superfences.fence_code_format }
plugins: [search]
hooks: [docs/site.py]
validation:
  links: {not_found: warn, anchors: warn, unrecognized_links: warn}
  nav: {omitted_files: warn}
exclude_docs: |
  /site.*
  __pycache__/
