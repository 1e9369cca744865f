/**
 * Runs workflows beside installed packages that make ids for themselves, as Sentry does, from files and in a minified bundle.
 * Also checks what the guards do to a process: to its globals, to a test's mocks, and if Effect has changed.
 */
import { build } from "esbuild"
import { execFile } from "node:child_process"
import * as fs from "node:fs"
import * as path from "node:path"
import { promisify } from "node:util"
import { expect, it } from "vitest"
import { root } from "../docs/documents.ts"
import { write } from "../docs/programs.ts"
import { temporaryFolder } from "../support/temporary.ts"

const folder = temporaryFolder()

const FILES = {
  "node_modules/uuid/index.mjs": `export function v4() { return crypto.randomUUID() }`,
  "node_modules/reporter/index.mjs": `
    import { v4 } from "../uuid/index.mjs"
    export const events = []
    const newId = () => crypto.randomUUID().replaceAll("-", "")
    export const capture = (error) => { events.push({ id: newId(), error }) }
    export const track = (event) => { events.push({ id: v4(), event }) }
    export const audit = (event) => { events.push({ id: crypto.randomUUID(), event }) }
    export const around = (primitive, fiber) => (events.push(newId()), primitive["~effect/Effect/evaluate"](fiber))`,
  "run.mjs": `
    import { Activity, Admin, Deployment, DgenWorkflow, Effect, Layer, Logger, MemoryBackend, Tenant, Workflow } from "./node_modules/engine.mjs"
    export const warnings = []
    const logger = Logger.layer([Logger.make(({ logLevel, message }) => logLevel === "Warn" && warnings.push(String(message)))])
    const store = Tenant.layer(["a"]).pipe(Layer.provide(MemoryBackend.layer), Layer.provideMerge(logger))
    const Flow = Workflow.make("Flow", { payload: {}, idempotencyKey: () => "a" })
    const toLayer = (work) =>
      Flow.toLayer(() => Effect.andThen(work, Activity.make({ name: "charge", execute: Effect.void })))
        .pipe(Layer.provideMerge(DgenWorkflow.layer()))
    const status = Effect.map(Tenant.transact(Admin.workflows.get("Flow", "a")), ({ status }) => status)
    const end = Effect.repeat(Effect.delay(status, 10), { until: (now) => ["succeeded", "stopped", "failed"].includes(now) })
    /** Returns the status of an execution that does the work before its charge. */
    export const run = (work, services = Layer.empty) =>
      Effect.runPromise(Effect.provide(
        Effect.andThen(Flow.execute({}, { discard: true }), end),
        toLayer(work).pipe(Layer.provide(services), Layer.provideMerge(store))
      ))
    export const check = () => Effect.runPromise(Effect.provide(Deployment.check(toLayer(Effect.void)), store))
    export const print = (value) => process.stdout.write(JSON.stringify(value))`
}

const bundle = async (contents: string, resolveDir: string): Promise<string> => {
  const options = { bundle: true, minify: true, format: "esm", platform: "node", write: false } as const
  const { outputFiles } = await build({
    ...options,
    stdin: { contents, resolveDir },
    conditions: ["effect-dgen-source"]
  })
  return outputFiles[0]!.text
}

/** Effect and the library as one installed file, so that a program starts quickly, and a test can change their code. */
const engine = bundle(
  `export { Admin, Deployment, DgenWorkflow, MemoryBackend, Tenant } from "effect-dgen"
  export { Effect, Layer, Logger, Tracer } from "effect"
  export { SecureRandom } from "effect/crypto"
  export { Activity, DurableClock, Workflow } from "effect/workflow"`,
  root
)

interface Variant {
  readonly isBundled?: boolean
  /** Changes the minified code of Effect and the library. */
  readonly change?: readonly [part: RegExp, changed: string]
}

/** Runs a program in a process of its own, and returns what it prints. */
const runProgram = async (program: string, { change, isBundled }: Variant = {}): Promise<any> => {
  const project = fs.mkdtempSync(path.join(folder, "project"))
  for (const [name, code] of Object.entries(FILES)) write(path.join(project, name), code)
  if (change !== undefined) expect(await engine).toMatch(change[0])
  write(path.join(project, "node_modules/engine.mjs"), change ? (await engine).replace(...change) : await engine)
  const main = write(path.join(project, "main.mjs"), isBundled ? await bundle(program, project) : program)
  const env = { ...process.env, NODE_OPTIONS: "" }
  return JSON.parse((await promisify(execFile)(process.execPath, ["--no-warnings", main], { env })).stdout)
}

const IMPORTS = `
  import { DurableClock, Effect, Layer, SecureRandom, Tracer } from "./node_modules/engine.mjs"
  import { check, print, run, warnings } from "./run.mjs"`

const WITH_LIBRARIES = `${IMPORTS}
  import { randomUUID } from "node:crypto"
  import * as reporter from "./node_modules/reporter/index.mjs"
  import { v4 } from "./node_modules/uuid/index.mjs"
  const span = (options) => new Tracer.NativeSpan(options)
  const tracer = Layer.succeed(Tracer.Tracer, Tracer.make({ span, context: reporter.around }))
  const traced = await run(Effect.withSpan(Effect.void, "order"), tracer)
  print({
    tracer: [traced, warnings.length, reporter.events.length > 0],
    capture: [await run(Effect.catch(Effect.fail("late"), (error) => Effect.sync(() => reporter.capture(error)))), warnings.length],
    captureAsCallback: await run(Effect.map(Effect.yieldNow, reporter.capture)),
    libraryWithUuid: await run(Effect.map(Effect.yieldNow, reporter.track)),
    libraryAsCallback: await run(Effect.map(Effect.yieldNow, reporter.audit)),
    uuid: await run(Effect.sync(() => v4())),
    global: await run(Effect.gen(function*() { return crypto.randomUUID() }), tracer),
    imported: await run(Effect.sync(() => randomUUID())),
    month: await run(Effect.suspend(() => DurableClock.sleep({ name: "month", duration: Temporal.Duration.from({ months: 1 }) })))
  })`

const IN_ANY_BUILD = {
  tracer: ["succeeded", 0, true],
  capture: ["succeeded", 1],
  captureAsCallback: "succeeded",
  libraryWithUuid: "succeeded",
  global: "stopped",
  imported: "stopped",
  month: "stopped"
}

it("an installed library's ids stop no execution, and the function's own do, also through uuid", async () => {
  expect(await runProgram(WITH_LIBRARIES)).toEqual({ ...IN_ANY_BUILD, libraryAsCallback: "succeeded", uuid: "stopped" })
}, 120_000)

it("a minified bundle still tells the function's own ids from those of a library that it calls", async () => {
  expect(await runProgram(WITH_LIBRARIES, { isBundled: true })).toMatchObject({ ...IN_ANY_BUILD, uuid: "succeeded" })
}, 120_000)

it("importing the package changes no global, and DgenWorkflow.layer installs the wrappers", async () => {
  const program = `
    import nodeCrypto, { randomUUID } from "node:crypto"
    const weeks = () => Object.getOwnPropertyDescriptor(Temporal.Duration.prototype, "weeks").get
    const read = () => [nodeCrypto.randomUUID, randomUUID, crypto.randomUUID, weeks(), Date, Math.random]
    const before = read()
    const listChanges = () => read().map((value, index) => value !== before[index])
    const { DgenWorkflow } = await import("./node_modules/engine.mjs")
    const afterImport = listChanges()
    DgenWorkflow.layer()
    process.stdout.write(JSON.stringify([afterImport, listChanges()]))`
  expect(await runProgram(program)).toEqual([Array(6).fill(false), [true, true, true, true, false, false]])
}, 120_000)

const LOAD = `const { print, run } = await import("./run.mjs"), { Effect } = await import("./node_modules/engine.mjs")`

it.each([
  ["a mock of node:test", `${LOAD}; mock.method(fs, "existsSync", () => true)`],
  ["a mock that is older than the import", `mock.method(fs, "existsSync", () => true); ${LOAD}`],
  ["a plain assignment", `${LOAD}; fs.existsSync = () => true`],
  ["a mock of randomUUID", `${LOAD}; mock.method(nodeCrypto, "randomUUID", () => "fixed")`]
])("%s does not outlive its test, and the next layer notices a named import's id", async (_, setUp) => {
  const program = `
    import nodeCrypto, { randomUUID } from "node:crypto"
    import fs, { existsSync } from "node:fs"
    import { mock } from "node:test"
    const original = fs.existsSync
    ${setUp}
    await run(Effect.void)
    mock.restoreAll()
    fs.existsSync = original
    print([existsSync("no such file"), randomUUID().length, await run(Effect.sync(() => randomUUID()))])`
  expect(await runProgram(program)).toEqual([false, 36, "stopped"])
}, 120_000)

it("a named import's id is noticed beside the wrappers that production tools install for good", async () => {
  const program = `${IMPORTS}
    import { randomUUID } from "node:crypto"
    import fs from "node:fs"
    import http from "node:http"
    import { cwd } from "node:process"
    // These imitate Sentry, OpenTelemetry and graceful-fs, and then a test's mock.
    const wrap = (owner, name, mark) => owner[name] = Object.assign(owner[name].bind(owner), mark(owner[name]))
    wrap(console, "log", () => ({}))
    wrap(fs, "stat", (original) => ({ __sentry_original__: original }))
    wrap(http, "request", (original) => ({ __original: original }))
    wrap(fs, "close", (original) => ({ [Symbol.for("graceful-fs.previous")]: original }))
    const realCwd = process.cwd
    process.cwd = () => "mocked"
    const [status, folder] = [await run(Effect.sync(() => randomUUID())), process.cwd()]
    process.cwd = realCwd
    print([status, folder, cwd === realCwd])`
  expect(await runProgram(program)).toEqual(["stopped", "mocked", true])
}, 120_000)

const withMistake = (mistake: string) => `${IMPORTS}
  const statuses = [await run(${mistake}), await run(Effect.void)]
  const { findings } = await check()
  print({ statuses, warnings: warnings.filter((line) => line.includes("is off")), findings })`

it("with the supported Effect, no guard is off", async () => {
  expect(await runProgram(withMistake("Effect.void"))).toMatchObject({ warnings: [], findings: [] })
}, 120_000)

it.each<[string, string, Variant["change"]]>([
  [
    "tell the calls of a workflow's function from those of a library",
    "Effect.sync(() => crypto.randomUUID())",
    [/\.getCallSites\b/g, ".missing"]
  ],
  [
    "recognize the ids of SecureRandom",
    "SecureRandom.make((size) => new Uint8Array(size)).ulid",
    [/op:"Sync"/, `op:"Thunk"`]
  ],
  [
    "notice the months of a duration",
    "Effect.suspend(() => Effect.sleep(Temporal.Duration.from({ months: 1 })))",
    [/\.weeks\b/g, ".sevenDays"]
  ],
  ["tell a race from parallel branches", "Effect.void", [
    /Object\.values\((\w+)\)\.filter\((\w+)=>typeof \2=="function"\)/,
    "[]"
  ]]
])(
  "if the library cannot %s, it warns once, runs workflows and fails a deploy check",
  async (ability, mistake, change) => {
    expect(await runProgram(withMistake(mistake), { change: change! })).toMatchObject({
      statuses: ["succeeded", "succeeded"],
      warnings: [expect.stringContaining(ability)],
      findings: [{ kind: "guard", cause: expect.stringContaining(ability), examples: ["Flow"] }]
    })
  },
  120_000
)
