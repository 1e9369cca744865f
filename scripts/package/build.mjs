// Builds the JavaScript of the package into dist; tsc writes only the declarations. The result has one file for each set
// of entry points that share code, because Node's time to import grows with the number of files.
// docs/decisions/0004-dependencies.md explains the choices.
import { mkdirSync, readdirSync, rmSync, writeFileSync } from "node:fs"
import { join, posix } from "node:path"
import { build } from "rolldown"
import { build as buildDashboard } from "../dashboard.mjs"
import { readText } from "../portable.mjs"

const { bin, exports } = JSON.parse(readText("package.json"))
const toModule = (file) => file.replace(/^(?:\.\/)?dist\/|\.js$/g, "")
const exported = Object.values(exports).flatMap((target) => target.default ?? []).map(toModule)

// A barrel keeps its `export * as` statements. Rolldown would replace them with objects, from which an application's
// bundler could remove nothing.
const NAMESPACE = /^export \* as (\w+) from "(.+)\.ts"$/gm
const barrels = new Map(
  exported.map((module) => [module, [...readText(`src/${module}.ts`).matchAll(NAMESPACE)]])
    .filter(([, namespaces]) => namespaces.length > 0)
)
// The CLI imports this module on demand. It finds the package's files by a relative path, so it must stay in its folder.
const CLI = "internal/tools/cli/runProcess"
const entryPoints = [...exported, ...Object.values(bin).map(toModule), CLI].flatMap((module) =>
  barrels.get(module)?.map(([, , path]) => posix.join(posix.dirname(module), path)) ?? module
)

/**
 * Each of these files contains the matching modules and what they import, except what an earlier file contains. The other
 * modules are grouped by the entry points that use them.
 */
const CHUNKS = {
  protocol: /src.(?:Protocol|Tuple|BackendError)\.ts$/,
  tenant:
    /src.(?:Tenant|Transaction|Backend)\.ts$|src.internal.(?:base.runtime|store.table|store.tenant|backend.shared).(?!webCrypto)|reads.existence/,
  userTransaction: /store.userTransaction./,
  queue: /src.DgenQueue\.ts$|queue.inbox\.ts$/,
  client: /src.(?:StateCodec|DgenClient)\.ts$|server.(?:api.(?:client|continuation)|state.codec)\.ts$/,
  jobs: /src.Jobs\.ts$/,
  server: /src.DgenServer\.ts$/,
  signals: /workflows.(?:client.(?:deferredTokens|promiseOperations)|definition.mailboxTypes)\.ts$/
}

/** Puts the dashboard's page into the code, because an application's bundle has no files beside it. */
const embedDashboard = {
  name: "embed-dashboard",
  load: {
    filter: { id: /dashboard[\\/]builtFiles\.ts$/ },
    handler: async () => {
      const folder = await buildDashboard()
      const files = readdirSync(folder).map((name) => [name, readText(join(folder, name))])
      return `export const readBuiltFile = (name) => (${JSON.stringify(Object.fromEntries(files))})[name]`
    }
  }
}

/** Returns the expressions that run when a top-level statement is evaluated, and that a bundler may not know to be pure. */
const initializers = (node) => {
  if (node.type === "VariableDeclaration") {
    return node.declarations.flatMap(({ init }) => init ? initializers(init) : [])
  }
  if (node.type.startsWith("Class")) return node.superClass ? initializers(node.superClass) : []
  return /Function|Literal$|Identifier|Statement|Declaration/.test(node.type) && node.type !== "TemplateLiteral"
    ? []
    : [node]
}

/**
 * Lets an application's bundler remove each unused declaration. `sideEffects: false` only lets it remove whole files, and
 * a built file contains many modules.
 */
const markDeclarationsPure = {
  name: "mark-declarations-pure",
  renderChunk(code) {
    for (const { end, start } of this.parse(code).body.flatMap(initializers).toReversed()) {
      code = `${code.slice(0, start)}/* @__PURE__ */ (() => (${code.slice(start, end)}))()${code.slice(end)}`
    }
    return code
  }
}

rmSync("dist/chunks", { recursive: true, force: true })
await build({
  input: Object.fromEntries(entryPoints.map((module) => [module, `src/${module}.ts`])),
  external: (id, importer, isResolved) => importer !== undefined && !isResolved && !id.startsWith("."),
  platform: "neutral",
  preserveEntrySignatures: "strict",
  tsconfig: "tsconfig.build.json",
  // Inlining would turn the name of the FoundationDB binding into a literal import, which bundlers try to resolve.
  optimization: { inlineConst: false },
  plugins: [embedDashboard, markDeclarationsPure],
  onLog: (level, log, handle) => handle(level === "warn" && log.code !== "PLUGIN_TIMINGS" ? "error" : level, log),
  output: {
    dir: "dist",
    chunkFileNames: "chunks/[name]-[hash].js",
    codeSplitting: { groups: Object.entries(CHUNKS).map(([name, test]) => ({ name, test })) },
    comments: { jsdoc: false },
    minify: false,
    minifyInternalExports: false,
    polyfillRequire: false
  }
})
for (const [module, namespaces] of barrels) {
  mkdirSync(posix.dirname(`dist/${module}`), { recursive: true })
  writeFileSync(`dist/${module}.js`, namespaces.map(([line]) => `${line.replace(/\.ts"$/, ".js\"")}\n`).join(""))
}
