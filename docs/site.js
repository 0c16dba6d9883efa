// site.py appends this to Mermaid. The theme's rules miss two parts of sequence diagrams,
// whose arrows would have no visible heads on a dark page.
{
  const { initialize } = mermaid;
  const rules = `
    [id$="-arrowhead"] path { fill: var(--quiet); stroke: none }
    .actor-line { stroke: var(--line) }`;
  mermaid.initialize = (config) => initialize({ ...config, themeCSS: config.themeCSS + rules });
}
