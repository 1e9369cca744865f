/**
 * Bundles the library and the modules of Effect that it imports, because a process spends most of its start-up on loading
 * these one by one. Each run builds its own bundle and deletes it, so a bundle is never older than its run.
 *
 * Each module gets a small file that initializes it and exports its part of the bundle. `useBundle.ts` redirects every
 * import of the module to that file, so a process has one copy of each module, by whichever path it is imported.
 * That file copies the exports, so a module outside the bundle would not see a later assignment to an `export let`.
 */
import * as fs from "node:fs"
import { createRequire } from "node:module"
import * as path from "node:path"
import { pathToFileURL } from "node:url"
import { build, type BuildOptions } from "rolldown"
import type { TestProject } from "vitest/node"
import { fileNameOf } from "./useBundle.ts"

const root = path.join(import.meta.dirname, "../..")

const ENTRY_POINTS = ["src/*.ts", "src/*/index.ts", "src/internal/tools/cli/rootCommand.ts"]

const OPTIONS: BuildOptions = {
  cwd: root,
  platform: "node",
  external: (id) => !path.isAbsolute(id) && !/^(\.|effect($|\/))/.test(id)
}

const findModules = async (): Promise<Array<string>> => {
  const files: Array<string> = []
  await build({
    ...OPTIONS,
    input: ["effect", ...fs.globSync(ENTRY_POINTS, { cwd: root }).map((file) => path.join(root, file))],
    plugins: [{ name: "list", load: (id) => void files.push(id) }],
    write: false
  })
  return files.filter((file) => path.isAbsolute(file)).sort()
}

/** The library finds files, such as the dashboard's page, relative to its modules. */
const keepUrl = (code: string, file: string) =>
  code.replaceAll(", import.meta.url)", `, ${JSON.stringify(pathToFileURL(file))})`)

export const setup = async ({ config }: TestProject) => {
  const folder = config.env.EFFECT_DGEN_TEST_BUNDLE!
  const [input, bundle] = [path.join(folder, "input.mjs"), path.join(folder, "library.mjs")]
  const files = await findModules()
  fs.mkdirSync(folder)
  // With `require`, a module is evaluated when it is first imported, as it would be without the bundle.
  fs.writeFileSync(input, `export default [${files.map((file) => `() => require(${JSON.stringify(file)})`)}]`)
  await build({
    ...OPTIONS,
    input,
    plugins: [{ name: "keep-url", transform: keepUrl }],
    output: { file: bundle, keepNames: true, comments: false }
  })
  fs.symlinkSync(path.join(root, "node_modules"), path.join(folder, "node_modules"), "junction")
  const loaders: Array<() => object> = createRequire(import.meta.url)(bundle).default
  for (const [index, file] of files.entries()) {
    // A name can be a reserved word, such as `void`.
    const exports = Object.keys(loaders[index]!()).map((name) =>
      `const $${name} = loaded.${name}; export { $${name} as ${name} }`
    )
    const lines = [`import loaders from "./library.mjs"`, `const loaded = loaders[${index}]()`, ...exports]
    fs.writeFileSync(path.join(folder, fileNameOf(pathToFileURL(file).href)), lines.join("\n"))
  }
  return () => fs.rmSync(folder, { recursive: true, force: true, maxRetries: 10 })
}
