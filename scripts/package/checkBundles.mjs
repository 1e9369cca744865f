// Checks that programs which use the installed package run as bundles, without node_modules, and that they pay only for
// what they use. It counts bytes and modules, because times depend on the machine.
import * as esbuild from "esbuild"
import assert from "node:assert/strict"
import { mkdtempSync, readFileSync, writeFileSync } from "node:fs"
import { join } from "node:path"
import * as rolldown from "rolldown"
import { startServer } from "../../test/backend/postgres/throwawayServer.ts"
import { folder, install, run } from "./tarball.mjs"

const manifest = JSON.parse(readFileSync("package.json", "utf8"))

const [, REQUIRE_BANNER] = /--banner:js="([^"]*)"/.exec(readFileSync("docs/operations/deploying.md", "utf8"))

/** Each function returns a minified bundle in one file. It has only the documented settings, and a warning is a failure. */
const BUNDLERS = {
  esbuild: async (file, format, external) => {
    const options = { bundle: true, minify: true, platform: "node", write: false, logLevel: "silent", format, external }
    const banner = { js: format === "esm" ? REQUIRE_BANNER : "" }
    const { outputFiles, warnings } = await esbuild.build({ entryPoints: [file], banner, ...options })
    assert.deepEqual(warnings, [])
    return outputFiles[0].text
  },
  rolldown: async (file, format, external) => {
    const { output } = await rolldown.build({
      input: file,
      platform: "node",
      external,
      write: false,
      checks: { pluginTimings: false },
      onLog: (_, log, handle) => handle("error", log),
      output: { format, minify: true, codeSplitting: false }
    })
    return output[0].code
  }
}

const bundle = (project, source, bundler, format, external = []) => {
  const file = join(project, "bundled.js")
  writeFileSync(file, source)
  return BUNDLERS[bundler](file, format, external)
}

/** A program that calls a hosted server and serves the dashboard. */
const application = (backend, options) => `import { Effect, Layer, Schema } from "effect"
import { HttpRouter, HttpServer } from "effect/http"
import { ${backend}, Dashboard, DgenServer, Tenant } from "effect-dgen"

class Counter extends DgenServer.Service()("Counter", {
  hosted: true,
  state: Schema.Int,
  messages: { Add: DgenServer.call({ payload: { by: Schema.Int }, success: Schema.Int }) }
}) {}
const behaviour = Counter.behaviour({
  init: Effect.succeed(1),
  handlers: { Add: ({ by }, count) => DgenServer.reply(count + by, count + by) }
})
const tenant = Layer.provide(Tenant.layer([crypto.randomUUID()]), ${backend}.layer(${JSON.stringify(options)}))

const main = async () => {
  const call = Effect.flatMap(Counter.client({ tuid: ["a"] }), (counter) => counter.call("Add", { by: 41 }))
  const count = await Effect.runPromise(Effect.provide(call, Layer.provideMerge(Counter.layerHost(behaviour), tenant)))
  const dashboard = Dashboard.layer({ authorize: () => Effect.succeed(true) })
  const { dispose, handler } = HttpRouter.toWebHandler(Layer.provide(dashboard, [tenant, HttpServer.layerServices]), {
    disableLogger: true
  })
  const script = await (await handler(new Request("http://localhost/dgen/app.js"))).text()
  await dispose()
  return "count " + count + ", dashboard " + (script.length > 100_000)
}
main().then(console.log, (error) => console.log(error.message))
`

/** Bundles a program in every way, and runs each bundle in an empty folder. */
const checkOutput = async (project, source, expected) => {
  for (const bundler of Object.keys(BUNDLERS)) {
    for (const [format, file] of [["esm", "main.mjs"], ["cjs", "main.cjs"]]) {
      const deployed = mkdtempSync(join(folder, "deployed-"))
      writeFileSync(join(deployed, file), await bundle(project, source, bundler, format))
      const title = `the ${format} bundle of ${bundler}`
      const printed = run(title, "node", [file], deployed)
      assert.match(printed, expected, `${title} printed: ${printed}`)
    }
  }
}

const WORKS = /^count 42, dashboard true$/m

/** `project` has the package installed, but neither `pg` nor `foundationdb`. Installs `pg` there. */
export const checkBundles = async (project) => {
  await checkOutput(project, application("SqliteBackend", { filename: "store.db" }), WORKS)
  await checkOutput(project, application("FoundationDbBackend", {}), /install it where the bundle runs/)
  const server = await startServer()
  try {
    const onPostgres = application("PostgresBackend", { url: server.url })
    await checkOutput(project, onPostgres, /"pg" is not installed.*build it again/)
    install(project, `pg@${manifest.devDependencies.pg}`)
    await checkOutput(project, onPostgres, WORKS)
  } finally {
    server.stop()
  }
}

/** The most modules that importing an entry point may load in addition to those of `effect`, Node's own included. */
const MAX_MODULES = {
  "effect-dgen": 160,
  "effect-dgen/driver": 160,
  "effect-dgen/testing": 160,
  "effect-dgen/DgenServer": 18,
  "effect-dgen/DgenClient": 13,
  "effect-dgen/promise": 28,
  "effect-dgen/Jobs": 15,
  "effect-dgen/PostgresBackend": 20,
  "effect-dgen/SqliteBackend": 21,
  "effect-dgen/Protocol": 4
}

const COUNT_MODULES = `import { registerHooks } from "node:module"
await import("effect")
let count = 0
registerHooks({ load: (url, context, load) => (count++, load(url, context)) })
await import(process.argv[1])
console.log(count)`

/** A function that makes one call on PostgreSQL, with the definition that `define` creates from `options`. */
const oneCall = (define) => `import { Effect, Layer, Schema } from "effect"
import { DgenClient, DgenServer, PostgresBackend, Protocol, Tenant } from "effect-dgen"
const options = { hosted: true, state: Schema.Int, messages: { Add: Protocol.call({ payload: { by: Schema.Int } }) } }
const Counter = ${define}("Counter", options)
const live = Layer.provide(Tenant.layer(["app"]), PostgresBackend.layer({ url: process.env.DATABASE_URL }))
const call = Effect.flatMap(Counter.client({ tuid: ["a"] }), (counter) => counter.call("Add", { by: 1 }))
export const handler = () => Effect.runPromise(Effect.provide(call, live))`

const ONLY_EFFECT = `import { Effect, Layer, Schema } from "effect"
const decode = Schema.decodeUnknownEffect(Schema.Struct({ by: Schema.Int }))
export const handler = (input) => Effect.runPromise(Effect.provide(decode(input), Layer.empty))`

/** The most kilobytes that `oneCall` may add to the bundle of `ONLY_EFFECT`, without `pg`. */
const MAX_KILOBYTES = {
  "DgenClient.make": { esbuild: 545, rolldown: 640 },
  "DgenServer.Service()": { esbuild: 1_050, rolldown: 1_180 }
}

/** Checks how much the package adds to a program's start and to its bundle. */
export const checkCosts = async (project) => {
  // Each entry point is imported first in a process, which also shows a wrong order among the package's files.
  for (const path of Object.keys(manifest.exports).filter((path) => path !== "./package.json")) {
    const name = path.replace(".", "effect-dgen")
    const limit = MAX_MODULES[name]
    // The limit of the main entry point covers its modules. Counting is slow, because it imports all of Effect.
    if (limit === undefined) {
      run(`importing ${name}`, "node", ["--input-type=module", "-e", `import "${name}"`], project)
      continue
    }
    const count = Number(run(`importing ${name}`, "node", ["--input-type=module", "-e", COUNT_MODULES, name], project))
    const report = `Importing ${name} loads ${count} more modules than importing effect`
    console.log(report)
    assert.ok(count > 0 && count <= limit, `${report}. The limit is ${limit}`)
  }
  for (const bundler of Object.keys(BUNDLERS)) {
    const measure = async (source) => Buffer.byteLength(await bundle(project, source, bundler, "esm", ["pg"])) / 1_000
    const base = await measure(ONLY_EFFECT)
    for (const [define, limits] of Object.entries(MAX_KILOBYTES)) {
      const added = Math.round(await measure(oneCall(define)) - base)
      console.log(`One call with ${define} adds ${added} kB to the ${Math.round(base)} kB of Effect, with ${bundler}`)
      assert.ok(added <= limits[bundler], `The limit is ${limits[bundler]} kB`)
    }
  }
}
