// Installs React if it is missing, and bundles the page into dist/.
import { build } from "esbuild"
import { installIfNeeded } from "../../../scripts/install.mjs"

installIfNeeded(import.meta.dirname)

await build({
  absWorkingDir: import.meta.dirname,
  entryPoints: ["index.html", "app.tsx", "style.css"],
  loader: { ".html": "copy" },
  conditions: ["effect-dgen-source"],
  format: "esm",
  bundle: true,
  minify: true,
  outdir: "dist"
})
