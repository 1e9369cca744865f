// Tests the published package: packs it, lints it with publint and attw, and installs it into a temporary project. That
// project is then compiled without `skipLibCheck`, and run. So is the starter. The README's programs also run after
// an installation from Git.
import { spawnSync } from "node:child_process"
import { mkdirSync, readFileSync, writeFileSync } from "node:fs"
import { join } from "node:path"
import { checkBundles, checkCosts } from "./checkBundles.mjs"
import { checkContents } from "./checkContents.mjs"
import { checkReadme } from "./checkReadme.mjs"
import { checkStarter } from "./checkStarter.mjs"
import { folder, install, pack, run } from "./tarball.mjs"

const tarball = pack()
run("publint", "publint", [tarball, "--strict"])
run("attw", "attw", [tarball, "--profile", "esm-only"])

const project = join(folder, "project")
mkdirSync(project)
writeFileSync(join(project, "package.json"), JSON.stringify({ name: "pack-check", type: "module", private: true }))
const { devDependencies } = JSON.parse(readFileSync("package.json", "utf8"))
const peers = ["effect", "@types/node"].map((name) => `${name}@${devDependencies[name]}`)
install(project, tarball, ...peers)
writeFileSync(
  join(project, "tsconfig.json"),
  JSON.stringify({
    compilerOptions: {
      target: "ES2024",
      module: "NodeNext",
      strict: true,
      exactOptionalPropertyTypes: true,
      skipLibCheck: false,
      noEmit: true,
      allowImportingTsExtensions: true,
      types: ["node"]
    },
    include: ["main.ts"]
  })
)
writeFileSync(
  join(project, "main.ts"),
  `import { Effect, Layer, Schema } from "effect"
import { DgenServer, MemoryBackend, Tenant } from "effect-dgen"
import * as Tuple from "effect-dgen/Tuple"
import { Conformance } from "effect-dgen/driver"
import { DgenTest } from "effect-dgen/testing"
import { page } from "./page.ts"

class Counter extends DgenServer.Service<Counter>()("Counter", {
  state: Schema.Struct({ count: Schema.Int }),
  messages: { Add: DgenServer.call({ payload: { by: Schema.Int }, success: Schema.Int }) }
}) {}

const behaviour = Counter.behaviour({
  init: Effect.succeed({ count: 0 }),
  handlers: { Add: ({ by }, state) => DgenServer.reply(state.count + by, { count: state.count + by }) }
})

const live = Counter.layer(behaviour).pipe(
  Layer.provide(Tenant.layer(["pack-check"])),
  Layer.provide(MemoryBackend.layer)
)

await Effect.runPromise(Effect.provide(Conformance.tests[0]!.run(MemoryBackend.layer), DgenTest.layer()))

const program = Effect.flatMap(Counter, (counter) => counter.call("Add", { by: 41 })).pipe(Effect.provide(live))
console.log(await Effect.runPromise(program), Tuple.unpack(Tuple.pack(["ok"]))[0], page.requests.size)
`
)
// The browser-safe modules must compile without Node's types.
writeFileSync(
  join(project, "page.ts"),
  `import * as DgenProxy from "effect-dgen/DgenProxy"
import * as Protocol from "effect-dgen/Protocol"
import { Schema } from "effect"

export const page = DgenProxy.toRpcGroup(
  Protocol.make("Cart", { messages: { Add: Protocol.cast({ payload: { sku: Schema.String } }) } }),
  { messages: ["Add"], tuid: { schema: Schema.Int, toTuid: (cart) => ["cart", cart] }, authorization: "public" }
)
`
)
writeFileSync(
  join(project, "page.json"),
  JSON.stringify({
    extends: "./tsconfig.json",
    compilerOptions: { module: "ESNext", moduleResolution: "Bundler", lib: ["ES2024", "DOM"], types: [] },
    include: ["page.ts"]
  })
)
// Use the full path, because `typescript-6` also provides a `tsc`. Several threads would each load Effect's types.
const tsc = join(process.cwd(), "node_modules", "typescript", "bin", "tsc")
run("compiling the test project", "node", [tsc, "--singleThreaded", "-p", "."], project)
run("compiling the browser modules", "node", [tsc, "--singleThreaded", "-p", "page.json"], project)
const printed = run("running the test project", "node", ["main.ts"], project).trim()
if (printed !== "41 ok 1") {
  console.error(`The test project printed ${JSON.stringify(printed)}, expected "41 ok 1"`)
  process.exit(1)
}
writeFileSync(
  join(project, "dashboard.ts"),
  `import { Effect, Layer } from "effect"
import { HttpRouter, HttpServer } from "effect/http"
import { Dashboard, MemoryBackend, Tenant } from "effect-dgen"

const dashboard = Dashboard.layer({ authorize: () => Effect.succeed(true) }).pipe(
  Layer.provide(Tenant.layer(["pack-check"])),
  Layer.provide(MemoryBackend.layer)
)
const { dispose, handler } = HttpRouter.toWebHandler(Layer.provide(dashboard, HttpServer.layerServices), {
  disableLogger: true
})
for (const path of ["", "app.js", "style.css", "icon.svg", "api/overview"]) {
  const response = await handler(new Request("http://localhost/dgen/" + path))
  const body = await response.text()
  console.log(path, response.status, path === "api/overview" ? Array.isArray(JSON.parse(body).definitions) : body.length > 100)
}
await dispose()
`
)
const responses = run("running the dashboard", "node", ["dashboard.ts"], project).trim().split("\n")
if (responses.length !== 5 || !responses.every((line) => line.endsWith("200 true"))) {
  console.error(`The packaged dashboard returned unexpected responses: ${responses.join(", ")}`)
  process.exit(1)
}
run("running the CLI", "npx", ["effect-dgen", "--help"], project)

const problems = checkContents(join(project, "node_modules", "effect-dgen"))
if (problems.length > 0) {
  console.error(problems.join("\n"))
  process.exit(1)
}

for (const blocked of ["effect-dgen/internal/base/encoding/bytes", "effect-dgen/index"]) {
  const probe = spawnSync("node", ["--input-type=module", "-e", `await import(${JSON.stringify(blocked)})`], {
    cwd: project,
    encoding: "utf8"
  })
  if (!probe.stderr.includes("ERR_PACKAGE_PATH_NOT_EXPORTED")) {
    console.error(`${blocked} can be imported: block it in the exports of package.json`)
    process.exit(1)
  }
}
await checkBundles(project)
await checkCosts(project)
checkReadme(tarball)
if (!await checkStarter(tarball, ["node"])) process.exit(1)
console.log("The package installs, compiles and runs")
