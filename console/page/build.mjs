// Builds the page into the Python package, or into the folder that is named.
// It is one file, because each further request delays the first content.
import { build } from "esbuild";
import { mkdir, readFile, writeFile } from "node:fs/promises";

const target = process.argv[2] ?? "../dwcp_console/static";

// The licences ask that every copy carries their text, so it is part of the page.
// A bundled library without a file LICENSE fails the build.
async function licenceNotices(inputs) {
  const folders = inputs.flatMap((path) => path.match(/.*node_modules\/(?:@[^/]+\/)?[^/]+/) ?? []);
  const notices = [];
  for (const folder of new Set(folders.sort())) {
    const { name, version } = JSON.parse(await readFile(`${folder}/package.json`, "utf8"));
    const licence = await readFile(`${folder}/LICENSE`, "utf8");
    notices.push(`This page includes ${name} ${version}:\n\n${licence.trim()}`);
  }
  return notices.join("\n\n");
}

const { outputFiles, metafile } = await build({
  entryPoints: ["src/main.tsx"],
  outdir: target,
  write: false,
  bundle: true,
  metafile: true,
  minify: true,
  format: "iife",
  target: "es2022",
  jsx: "automatic",
  jsxImportSource: "preact",
  legalComments: "inline",
  charset: "utf8",
});
const logo = await readFile("src/icon.svg", "utf8");
const parts = {
  STYLE: outputFiles.find((file) => file.path.endsWith(".css")).text,
  SCRIPT: outputFiles.find((file) => file.path.endsWith(".js")).text,
  NOTICES: await licenceNotices(Object.keys(metafile.inputs)),
  LOGO: logo.trim(),
  ICON: `data:image/svg+xml;base64,${btoa(logo)}`,
};
const page = await readFile("src/index.html", "utf8");
await mkdir(target, { recursive: true });
await writeFile(`${target}/index.html`, page.replace(/STYLE|SCRIPT|NOTICES|LOGO|ICON/g, (name) => parts[name]));
