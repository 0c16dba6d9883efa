// Builds the page into the Python package, or into the folder that is named.
// It is one file, because each further request delays the first content.
import { build } from "esbuild";
import { mkdir, readFile, writeFile } from "node:fs/promises";

const target = process.argv[2] ?? "../dwcp_console/static";

const { outputFiles } = await build({
  entryPoints: ["src/main.tsx"],
  outdir: target,
  write: false,
  bundle: true,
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
  LOGO: logo.trim(),
  ICON: `data:image/svg+xml;base64,${btoa(logo)}`,
};
const page = await readFile("src/index.html", "utf8");
await mkdir(target, { recursive: true });
await writeFile(`${target}/index.html`, page.replace(/STYLE|SCRIPT|LOGO|ICON/g, (name) => parts[name]));
