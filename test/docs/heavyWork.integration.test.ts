/** Runs the recipes of docs/how-to/heavy-work.md with real threads and child processes. */
import { assert, describe, it } from "@effect/vitest"
import { Clock, Duration, Effect, Latch, Layer, Logger, type Scope } from "effect"
import { type Jobs, MemoryBackend, Tenant } from "effect-dgen"
import * as fs from "node:fs"
import * as net from "node:net"
import * as path from "node:path"
import { pathToFileURL } from "node:url"
import { makeClock } from "../../src/internal/base/time/clock.ts"
import { openLayer } from "../jobs/support.ts"
import { temporaryFolder } from "../support/temporary.ts"
import { until } from "../support/until.ts"
import { markdownBlocks } from "./documents.ts"
import { importCode } from "./importCode.ts"

const { transact } = Tenant
const folder = temporaryFolder()
const [parser, threadRecipe, childRecipe] = markdownBlocks("docs/how-to/heavy-work.md").map(({ code }) => code)

const save = (name: string, text: string): string => {
  fs.writeFileSync(path.join(folder, name), text)
  return path.join(folder, name)
}

const replace = (code: string, from: string, to: string): string => {
  assert.include(code, from)
  return code.replace(from, () => to)
}

/** For an empty file, computes without end. It holds a port meanwhile, which shows whether it still runs. */
const SPIN = `
  import * as fs from "node:fs"
  import * as net from "node:net"
  export const spinIfEmpty = async (file) => {
    if (fs.readFileSync(file).length > 0) return
    const server = net.createServer()
    await new Promise((resolve) => server.listen(0, "127.0.0.1", resolve))
    fs.writeFileSync(file + ".tmp", String(server.address().port))
    fs.renameSync(file + ".tmp", file + ".port")
    while (true);
  }`
save("spin.mjs", SPIN)
save("parser.mts", parser!)
const slowParser = save(
  "slowParser.mjs",
  `
  import parse from "./parser.mts"
  import { spinIfEmpty } from "./spin.mjs"
  export default (file) => spinIfEmpty(file).then(() => parse(file))`
)
const ffmpeg = save(
  "ffmpeg.mjs",
  `
  import * as fs from "node:fs"
  import { spinIfEmpty } from "./spin.mjs"
  process.on("SIGTERM", () => {})
  const [from, to] = process.argv.slice(-2)
  await spinIfEmpty(from)
  fs.copyFileSync(from, to)`
)

const threads = await importCode(
  "thread",
  replace(
    replace(threadRecipe!, "{ concurrency }", "{ concurrency, shutdownGrace: 0 }"),
    `"./parser.ts"`,
    JSON.stringify(pathToFileURL(slowParser).href)
  )
)
const children = await importCode(
  "child",
  replace(
    replace(childRecipe!, "concurrency: 2", "concurrency: 2, shutdownGrace: 0"),
    `"ffmpeg", [`,
    `process.execPath, [${JSON.stringify(ffmpeg)}, `
  )
)

interface Recipe {
  readonly type: Jobs.JobType<unknown>
  readonly worker: Layer.Layer<never, unknown, Tenant.Tenant>
  readonly dataOf: (file: string) => unknown
  readonly assertResult: (file: string, data: unknown) => void
}

const recipes: Record<string, Recipe> = {
  "a thread": {
    type: threads.Parses,
    worker: threads.ParseWorker,
    dataOf: (file) => ({ file }),
    assertResult: (file, data) => assert.deepStrictEqual(data, { file, words: 3 })
  },
  "a child process": {
    type: children.Transcodes,
    worker: children.TranscodeWorker,
    dataOf: (from) => ({ from, to: `${from}.out` }),
    assertResult: (file) => assert.strictEqual(fs.readFileSync(`${file}.out`, "utf8"), "one two three")
  }
}

/** Returns whether the computation still holds its port. */
const isListening = (port: number): Effect.Effect<boolean> =>
  Effect.callback((resume) => {
    const socket = net.connect(port, "127.0.0.1")
    socket.once("error", () => resume(Effect.succeed(false)))
    socket.once("connect", () => {
      socket.destroy()
      resume(Effect.succeed(true))
    })
  })

const test = (title: string, body: () => Effect.gen.Return<void, unknown, Tenant.Tenant | Scope.Scope>) =>
  it.live(title, () =>
    Effect.provide(
      Effect.scoped(Effect.gen(body)),
      Layer.merge(Layer.provide(Tenant.layer(["heavy"]), MemoryBackend.layer), Logger.layer([]))
    ))

let inputs = 0

for (const [name, { assertResult, dataOf, type, worker }] of Object.entries(recipes)) {
  /** Starts a worker and a job that computes without end. `timeOut` ends the wait of the handler's timeout. */
  const startEndlessJob = Effect.gen(function*() {
    const [live, isTimeUp] = [yield* Clock.Clock, Latch.makeUnsafe()]
    const isTimeout = (duration: Duration.Duration) => [2, 30].includes(Duration.toMinutes(duration))
    const clock = makeClock(
      () => live.currentTimeMillisUnsafe(),
      () => live.monotonicTimeNanosUnsafe(),
      (duration) => isTimeout(duration) ? isTimeUp.await : live.sleep(duration)
    )
    const file = save(`input${inputs++}`, "")
    const stop = yield* Effect.provideService(openLayer(worker), Clock.Clock, clock)
    yield* transact(type.add("endless", dataOf(file)))
    yield* until(Effect.sync(() => fs.existsSync(`${file}.port`)), Boolean)
    const port = Number(fs.readFileSync(`${file}.port`, "utf8"))
    assert.isTrue(yield* isListening(port))
    // No retry starts another computation.
    yield* transact(type.pause)
    const awaitEnded = Effect.andThen(
      until(isListening(port), (isRunning) => !isRunning),
      until(transact(type.list()), ({ items }) => items[0]!.state !== "running")
    )
    return { awaitEnded: Effect.map(awaitEnded, ({ items }) => items[0]!), stop, timeOut: isTimeUp.release }
  })

  const assertNextJobFinishes = Effect.gen(function*() {
    const file = save(`input${inputs++}`, "one two three")
    yield* transact(Effect.all([type.remove("endless"), type.resume, type.add("quick", dataOf(file))]))
    const { data, state } = yield* type.awaitEnd("quick")
    assert.strictEqual(state, "finished")
    assertResult(file, data)
  })

  describe(`heavy work in ${name}`, () => {
    test("a timeout ends the work, and the next job runs", function*() {
      const { awaitEnded, timeOut } = yield* startEndlessJob
      const job = yield* Effect.andThen(timeOut, awaitEnded)
      assert.deepInclude(job, { state: "pending", attempts: 1 })
      assert.include(job.error, "TimeoutError")
      yield* assertNextJobFinishes
    })

    test("a cancel ends the work, and the next job runs", function*() {
      const { awaitEnded } = yield* startEndlessJob
      yield* transact(type.cancel("endless"))
      assert.deepInclude(yield* awaitEnded, { state: "dead", isCancelled: true })
      yield* assertNextJobFinishes
    })

    test("a shutdown ends the work, and releases its job", function*() {
      const { awaitEnded, stop } = yield* startEndlessJob
      assert.deepInclude(yield* Effect.andThen(stop, awaitEnded), { state: "pending", attempts: 0 })
    })
  })
}
