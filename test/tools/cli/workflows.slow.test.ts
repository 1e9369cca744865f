/** The CLI lists, shows, repairs and copies the executions of workflows. */
import { assert, it } from "@effect/vitest"
import { Effect, Exit, Fiber, Layer, Logger, Option, Redacted, Schema } from "effect"
import { DgenPersistence, DgenWorkflow, DurableMailbox, SqliteBackend, Tenant } from "effect-dgen"
import { PersistedQueue } from "effect/persistence"
import { DurableClock, DurableDeferred, Workflow } from "effect/workflow"
import * as path from "node:path"
import { PassThrough } from "node:stream"
import { exitCodeFor } from "../../../src/internal/tools/cli/errors.ts"
import { runTo } from "../../../src/internal/tools/cli/rootCommand.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import { until, untilTrue } from "../../support/until.ts"
import { inOrder, request } from "../../workflows/observe.ts"
import { type Body, define, Gate, openGate, step, untilResult } from "../../workflows/support.ts"
import { run as runCli } from "./run.ts"

const Flow = define("Flow")

const quiet = { write: () => true }

const cliFor = (filename: string) => (...args: ReadonlyArray<string>) =>
  runCli([...args, "--store", `sqlite:${filename}`, "--tenant", "app"], quiet)

const application = (
  filename: string,
  body: (payload: { readonly n: number }) => Body,
  loggers: ReadonlyArray<Logger.Logger<unknown, unknown>> = []
) =>
  Effect.provide([
    Flow.toLayer(body).pipe(
      Layer.provideMerge(DgenWorkflow.layer({ shutdownGrace: 0 })),
      Layer.provideMerge(Layer.provide(PersistedQueue.layer, DgenPersistence.layerPersistedQueue)),
      Layer.provide(Tenant.layer(["app"])),
      Layer.provide(SqliteBackend.layer({ filename })),
      Layer.provideMerge(Logger.layer(loggers))
    )
  ])

it.live("the CLI shows a mailbox's counts, and a wait for a closed one", () => {
  const filename = path.join(temporaryFolder(), "app.db")
  const Notes = DurableMailbox.make("notes", { payload: Schema.String, idempotencyKey: String })
  const send = Effect.orDie(DurableMailbox.send(Notes, { workflow: Flow, key: "1", value: "x" }))
  const body = Effect.all([send, DurableMailbox.close(Notes), DurableMailbox.take(Notes)])
  return Effect.gen(function*() {
    yield* Effect.andThen(Flow.execute({ n: 1 }, { discard: true }), untilResult(Flow, 1, "Suspended"))
    const shown = yield* cliFor(filename)("workflows", "get", "Flow", "1")
    assert.match(shown, /mailbox +"notes": 1 sent, 1 taken, closed/)
    assert.match(shown, /problem +The execution waits for a value of the mailbox "notes"/)
  }).pipe(application(filename, () => Effect.as(body, "") as Body))
})

it.live("the CLI counts an execution's children, names them by their keys, and lists the failed ones", () => {
  const filename = path.join(temporaryFolder(), "app.db")
  const cli = cliFor(filename)
  const parent = Effect.forEach([1, 2, 3], (n) => Effect.ignore(Flow.execute({ n })))
  const bodies: ReadonlyArray<Body> = [
    Effect.as(parent, ""),
    Effect.succeed(""),
    Effect.fail("full"),
    DurableDeferred.await(Gate)
  ]
  return Effect.gen(function*() {
    yield* Flow.execute({ n: 0 }, { discard: true })
    const shown = yield* until(
      cli("workflows", "get", "Flow", "0"),
      (text) => /waits for +child Flow "3" \(suspended\)/.test(text)
    )
    assert.match(shown, /children +3: 1 suspended, 1 succeeded, 1 failed/)
    assert.match(
      yield* cli("workflows", "children", "Flow", "0", "--status", "failed"),
      /^.*\nFlow +"2" +failed +\S+ +"full"\n$/
    )
  }).pipe(application(filename, ({ n }) => bodies[n]!))
})

it.live("the CLI lists and shows executions, and interrupts or removes one only after confirmation", () => {
  const filename = path.join(temporaryFolder(), "app.db")
  const cli = cliFor(filename)
  const codeOf = (...args: ReadonlyArray<string>) => Effect.map(Effect.flip(cli("workflows", ...args)), exitCodeFor)
  const body = Effect.all([
    step([], "reserve"),
    step([], "red\u001b[31m"),
    DurableClock.sleep({ name: "pack", duration: "1 day" })
  ])
  return Effect.gen(function*() {
    const id = yield* Flow.execute({ n: 1 }, { discard: true })
    yield* untilResult(Flow, 1, "Suspended")
    assert.match(yield* cli("workflows", "types"), /Flow +0 +1 +0/)
    assert.match(
      yield* cli("workflows", "list", "--workflow", "Flow", "--status", "suspended"),
      new RegExp(`Flow +${id} +suspended`)
    )
    assert.notInclude(yield* cli("workflows", "list", "--status", "failed", "--json"), id)
    const shown = yield* cli("workflows", "get", "Flow", id)
    assert.match(shown, /payload +\{"n":1\}\nwaits for +sleep pack until 2/)
    assert.match(shown, /activity +reserve +1 +succeeded +"reserve"/)
    assert.notInclude(shown, "\u001b")
    const stepsOf = (...flags: ReadonlyArray<string>) =>
      Effect.map(cli("workflows", "get", "Flow", id, "--json", ...flags), (text) => JSON.parse(text).steps)
    const { cursor, items } = yield* stepsOf("--limit", "1")
    assert.deepStrictEqual([items.length, (yield* stepsOf("--cursor", cursor)).items.length], [1, 2])
    assert.strictEqual(yield* codeOf("list", "--status", "dead"), 2)
    assert.strictEqual(yield* codeOf("get", "Flo", id), 3)
    assert.strictEqual(yield* codeOf("interrupt", "Flow", "x"), 3)
    assert.strictEqual(yield* codeOf("interrupt", "Flow", id), 4)
    assert.match(yield* runCli(["workflows", "interrupt", "--help"], quiet), /always\s+interrupted\s+safely/)
    assert.strictEqual(yield* codeOf("remove", "Flow", id, "--yes"), 1)
    assert.strictEqual(yield* codeOf("remove", "Flow", id, "--force"), 4)
    assert.isTrue(JSON.parse(yield* cli("workflows", "resume", "Flow", id, "--json")).result)
    assert.strictEqual(
      yield* cli("workflows", "get", "Flow", "1", "--json").pipe(Effect.map((text) => JSON.parse(text).id)),
      id
    )
    assert.include(yield* cli("workflows", "interrupt", "Flow", "1", "--yes"), id)
    assert.isTrue(Exit.hasInterrupts(yield* Effect.exit(Flow.execute({ n: 1 }))))
    assert.include(yield* cli("workflows", "resume", "Flow", id), "already finished")
    assert.include(yield* cli("workflows", "remove", "Flow", id, "--yes"), "would repeat its idempotency keys")
    assert.notInclude(yield* cli("workflows", "list", "--json"), id)
  }).pipe(application(filename, () => Effect.as(body, "")))
})

it.live("an operator who follows the refusal of a retry has a refunded order charged again before it ships", () => {
  const filename = path.join(temporaryFolder(), "app.db")
  const cli = cliFor(filename)
  const [log, keys] = [[] as Array<string>, new Set<string>()]
  const order = Effect.andThen(
    Flow.withCompensation(Flow.execute({ n: 1 }), () => Effect.ignore(step(log, "refund"))),
    step(log, "ship", Effect.suspend(() => log.includes("refund") ? Effect.void : Effect.fail("down")))
  )
  const charge = step(log, "charge", Effect.map(DgenWorkflow.idempotencyKey("charge"), (key) => keys.add(key)))
  const bodies: ReadonlyArray<Body> = [order, step([], "pay", Flow.execute({ n: 2 })), charge]
  return Effect.gen(function*() {
    yield* Effect.flip(Flow.execute({ n: 0 }))
    const ids = [yield* Flow.executionId({ n: 0 })]
    const retry = cli("workflows", "retry", "Flow", ids[0]!, "--from", "Flow", "--yes")
    assert.match((yield* Effect.flip(retry)).message, /`workflows get`.*`workflows remove`.*onEnd.*from outside/)
    for (const id of ids) {
      ids.push(.../child +Flow "(\w+)"/.exec(yield* cli("workflows", "get", "Flow", id))?.slice(1) ?? [])
    }
    for (const id of ids.toReversed()) yield* cli("workflows", "remove", "Flow", id, "--yes")
    yield* Flow.execute({ n: 0 })
    assert.deepStrictEqual([log, keys.size], [["charge", "ship", "refund", "charge", "ship"], 2])
  }).pipe(application(filename, ({ n }) => bodies[n]!))
})

it.live("the CLI's list marks a key that it hides because the payload has a secret", () => {
  const filename = path.join(temporaryFolder(), "app.db")
  const payload = { card: Schema.Redacted(Schema.String) }
  const Pay = Workflow.make("Pay", { payload, idempotencyKey: ({ card }) => Redacted.value(card) })
  return Effect.gen(function*() {
    yield* Pay.execute({ card: Redacted.make("visa") }, { discard: true })
    assert.match(yield* cliFor(filename)("workflows", "list"), /^Pay .*Z +<redacted>$/m)
  }).pipe(application(filename, () => Effect.succeed("")))
})

it.live("the CLI refuses a retry that would keep an interrupted child, and advises a removal", () => {
  const filename = path.join(temporaryFolder(), "app.db")
  const order = Effect.andThen(Flow.execute({ n: 1 }, { discard: true }), step([], "charge", Effect.fail("down")))
  return Effect.gen(function*() {
    yield* Effect.flip(Flow.execute({ n: 0 }))
    const retry = cliFor(filename)("workflows", "retry", "Flow", yield* Flow.executionId({ n: 0 }), "--yes")
    const { message } = yield* Effect.flip(retry)
    assert.match(message, /interrupted.*"Flow".*start it again.*`workflows remove`/)
    assert.include(message, yield* Flow.executionId({ n: 1 }))
  }).pipe(application(filename, ({ n }) => n === 0 ? order : DurableDeferred.await(Gate)))
})

it.live("the log names an execution whose run has failed as the CLI does", () => {
  const filename = path.join(temporaryFolder(), "app.db")
  const lines: Array<string> = []
  const Earlier = Workflow.make("Flow", { payload: { n: Schema.String }, idempotencyKey: ({ n }) => n })
  return Effect.gen(function*() {
    const id = yield* Earlier.execute({ n: "one" }, { discard: true })
    yield* untilTrue(() => lines.some((line) => line.includes("failed on attempt 1")))
    assert.include(lines.join("\n"), `workflow "Flow", execution "${id}" failed on attempt 1`)
  }).pipe(application(filename, () => Effect.succeed(""), [Logger.make(({ message }) => lines.push(String(message)))]))
})

it.live("the CLI shows why an execution that does not fit the code is stopped, and what continues it", () => {
  const filename = path.join(temporaryFolder(), "app.db")
  const cli = cliFor(filename)
  const Earlier = Workflow.make("Flow", { payload: { n: Schema.String }, idempotencyKey: ({ n }) => n })
  return Effect.gen(function*() {
    const id = yield* Earlier.execute({ n: "one" }, { discard: true })
    yield* until(Earlier.poll(id), Option.isSome)
    assert.match(yield* cli("workflows", "list", "--status", "stopped"), new RegExp(`Flow +${id} +stopped`))
    assert.match(
      yield* cli("workflows", "get", "Flow", id),
      /problem .*the payload cannot be decoded.*Deploy a version/s
    )
  }).pipe(application(filename, () => Effect.succeed("")))
})

it.live("running, suspended and finished executions and Effect's persisted data continue in a copy of their tenant", () =>
  Effect.gen(function*() {
    const [from, to] = [path.join(temporaryFolder(), "from.db"), path.join(temporaryFolder(), "to.db")]
    const log: Array<string> = []
    const body = (work: Effect.Effect<void>) => ({ n }: { readonly n: number }) =>
      Effect.andThen(
        step(log, `first ${n}`),
        n === 1 ? step(log, "work", work) : n === 2 ? DurableDeferred.await(Gate) : Effect.succeed("done")
      )
    const openQueue = PersistedQueue.make({ name: "queue", schema: Schema.String })
    yield* Effect.gen(function*() {
      for (const n of [1, 2, 3]) yield* Flow.execute({ n }, { discard: true })
      yield* Effect.all([
        untilTrue(() => log.includes("work")),
        untilResult(Flow, 2, "Suspended"),
        untilResult(Flow, 3, "Complete")
      ])
      yield* (yield* openQueue).offer("element")
    }).pipe(Effect.scoped, application(from, body(Effect.never)))
    yield* runCli(["copy", "--from", `sqlite:${from}`, "--to", `sqlite:${to}`, "--tenant", "app"], quiet)
    assert.strictEqual(
      yield* cliFor(to)("workflows", "list", "--json"),
      yield* cliFor(from)("workflows", "list", "--json")
    )
    yield* cliFor(to)("tenants", "check")
    log.length = 0
    yield* Effect.gen(function*() {
      yield* openGate(Flow, 2)
      assert.deepStrictEqual(yield* Effect.forEach([1, 2, 3], (n) => Flow.execute({ n })), ["work", "open", "done"])
      assert.strictEqual(yield* (yield* openQueue).take(Effect.succeed), "element")
    }).pipe(Effect.scoped, application(to, body(Effect.void)))
    assert.deepStrictEqual(log, ["work"])
  }))

it.live("the CLI finds executions by key and time, and shows an activity in progress and the stack of a defect", () => {
  const filename = path.join(temporaryFolder(), "app.db")
  const cli = cliFor(filename)
  const charge = (n: number) => n === 1042 ? Effect.never : Effect.die(new Error("refused", { cause: "no route" }))
  return Effect.gen(function*() {
    const [hanging, failed] = yield* Effect.forEach([1042, 1043], (n) => Flow.execute({ n }, { discard: true }))
    yield* untilResult(Flow, 1043, "Complete")
    assert.strictEqual(yield* cli("tenants", "search", "1042"), `execution ${hanging} of workflow Flow, key "1042"\n`)
    const list = (flag: string) => cli("workflows", "list", "--status", "failed", flag, "2001-01-01T00:00:00Z")
    assert.match(yield* list("--started-after"), new RegExp(`${failed} +failed .* 1043\n`))
    assert.notInclude(yield* list("--started-before"), failed!)
    assert.match(
      yield* cli("workflows", "get", "Flow", failed!),
      /key +1043\n[^]*refused\n +at charge [^]*Caused by: no route/
    )
    yield* until(cli("workflows", "get", "Flow", hanging!), (text) => /activity +charge, attempt 1, since 2/.test(text))
  }).pipe(application(filename, ({ n }) => step([], "charge", charge(n))))
})

it.live("the CLI shows what a retry repeats before it asks, and retries one execution or all", () => {
  const filename = path.join(temporaryFolder(), "app.db")
  const cli = (...args: ReadonlyArray<string>) => cliFor(filename)("workflows", ...args)
  let isUp = false
  const book = DgenWorkflow.activityTx({ name: "book", execute: Effect.void })
  const charge = step([], "charge", Effect.suspend(() => isUp ? Effect.void : Effect.fail("down")))
  return Effect.gen(function*() {
    const id = yield* Flow.executionId({ n: 1 })
    for (const n of [1, 2]) yield* Effect.flip(Flow.execute({ n }))
    isUp = true
    assert.strictEqual(yield* cli("retry", "Flow", id, "--dry-run"), `Runs again: activity "charge".\n`)
    assert.include((yield* Effect.flip(cli("retry", "Flow", id, "--from", "book", "--yes"))).message, "needs --force")
    const unconfirmed = yield* Effect.flip(cli("retry", "Flow", id, "--from", "book", "--force"))
    assert.match(unconfirmed.message, /writes a second time: activity "book"\..* Retry workflow "Flow".*\(key "1"\)\?/)
    assert.strictEqual(exitCodeFor(yield* Effect.flip(cli("retry", "Flow", id, "--from", "boot"))), 3)
    yield* cli("retry", "Flow", id, "--yes")
    assert.strictEqual(yield* Flow.execute({ n: 1 }), "charge")
    assert.strictEqual(exitCodeFor(yield* Effect.flip(cli("retry-all", "Flow"))), 4)
    assert.include(yield* cli("retry-all", "Flow", "--started-before", "2000-01-01T00:00:00Z", "--yes"), "Retried 0")
    assert.include(yield* cli("retry-all", "Flow", "--from", "boot", "--yes"), "Refused 1")
    assert.strictEqual(yield* cli("retry-all", "Flow", "--yes"), "Retried 1 execution.\n")
    assert.strictEqual(yield* Flow.execute({ n: 2 }), "charge")
  }).pipe(application(filename, () => Effect.andThen(book, charge)))
})

it.live("the CLI accepts the steps that began after a failure, by one name or a JSON array", () => {
  const filename = path.join(temporaryFolder(), "app.db")
  const cli = (...args: ReadonlyArray<string>) => cliFor(filename)("workflows", ...args, "--yes")
  const report = Effect.andThen(step([], "report"), step([], "mail, twice"))
  return Effect.gen(function*() {
    yield* Effect.flip(Flow.execute({ n: 1 }))
    const refusal = yield* Effect.flip(cli("retry", "Flow", "1", "--accept", "mail, twice", "--force"))
    assert.include(refusal.message, `may have undone earlier steps: "report". `)
    assert.strictEqual(
      yield* cli("retry-all", "Flow", "--accept", `["report","mail, twice"]`),
      "Retried 1 execution.\n"
    )
  }).pipe(application(filename, () => Effect.tapError(step([], "ship", Effect.fail("down")), () => report)))
})

it.live("the CLI names the refund that it gives up, and then refuses a retry", () => {
  const filename = path.join(temporaryFolder(), "app.db")
  const cli = (command: string, ...flags: Array<string>) =>
    cliFor(filename)("workflows", command, "Flow", "1", ...flags)
  const refusalOf = (command: string, ...flags: Array<string>) =>
    Effect.map(Effect.flip(cli(command, ...flags)), ({ message }) => message)
  const refund = Effect.asVoid(Effect.orDie(step([], "refund", Effect.fail("closed"))))
  const order = Effect.andThen(Flow.withCompensation(step([], "charge"), () => refund), Effect.fail("sold out"))
  return Effect.gen(function*() {
    yield* Flow.execute({ n: 1 }, { discard: true })
    yield* until(cli("get"), (text) => /status +stopped/.test(text))
    const question = yield* refusalOf("give-up")
    assert.match(
      question,
      /never tried again.*settle it by hand.*give up the compensation or finalizer that calls "refund"\?/
    )
    assert.notInclude(question, "run its compensations")
    assert.notInclude(yield* refusalOf("interrupt", "--unsafe"), "give up")
    assert.include(yield* refusalOf("terminate"), "Use `workflows give-up`")
    assert.include(yield* cli("give-up", "--yes"), `gave up the compensation or finalizer that calls "refund".`)
    yield* Effect.flip(Flow.execute({ n: 1 }))
    assert.match(yield* cli("get"), /given up +the compensation or finalizer that calls "refund"/)
    assert.include(yield* refusalOf("retry", "--from", "charge", "--force", "--yes"), "this execution is over")
  }).pipe(application(filename, () => order))
})

it.live("the CLI asks before it terminates or forces a resume, and prints the keys of what was not undone", () => {
  const filename = path.join(temporaryFolder(), "app.db")
  const cli = (command: string, ...flags: Array<string>) =>
    cliFor(filename)("workflows", command, "Flow", "1", ...flags)
  const keys: Array<string> = []
  const charge = DgenWorkflow.compensable({
    name: "charge",
    send: (key) => Effect.sync(() => void keys.push(key)),
    find: () => Effect.succeedNone,
    compensate: (_, key) => Effect.andThen(Effect.sync(() => keys.push(key)), Effect.never)
  })
  return Effect.gen(function*() {
    yield* Effect.andThen(Flow.execute({ n: 1 }, { discard: true }), untilTrue(() => keys.length === 2))
    assert.include((yield* Effect.flip(cli("resume", "--force"))).message, "charge's status")
    assert.include((yield* Effect.flip(cli("terminate"))).message, "`workflows interrupt --unsafe`")
    yield* cli("interrupt", "--unsafe", "--yes")
    assert.match((yield* Effect.flip(cli("terminate"))).message, /even after a rollback.*Terminate workflow "Flow"/)
    const request = `"charge" with the key ${keys[0]}, whose compensation has the key ${keys[1]}`
    assert.include(yield* cli("terminate", "--yes"), `terminated. Not undone: ${request}.`)
    const shown = yield* until(cli("get"), (text) => /status +interrupted, terminated by an operator/.test(text))
    assert.include(shown, request)
    assert.match(
      shown,
      /progress +a request can still arrive until.*\nnot seen +jobs, messages.*\nby hand +Undo nothing yet/
    )
    assert.include(yield* cliFor(filename)("workflows", "unsettled"), `"charge" with the key ${keys[0]}`)
    assert.include((yield* Effect.flip(cli("settle", "--yes"))).message, "cannot be settled yet")
    assert.include((yield* Effect.flip(cli("remove", "--yes"))).message, "`workflows settle`")
    assert.match(
      yield* cliFor(filename)("workflows", "settle-all", "Flow"),
      /settles 0 executions. It skips 1 execution /
    )
    assert.include(yield* cli("settle", "--force", "--yes"), "settled.")
  }).pipe(application(filename, () => Effect.andThen(Effect.orDie(charge), Effect.fail("sold out"))))
})

/** Runs a command up to its question. The returned effect answers yes, and returns the output or the refusal. */
const ask = Effect.fnUntraced(function*(filename: string, ...args: ReadonlyArray<string>) {
  let text = ""
  const [out, input] = [{ write: (chunk: string) => text += chunk }, new PassThrough()]
  const command = runTo([...args, "--store", `sqlite:${filename}`, "--tenant", "app"], { out, err: out, input })
  const fiber = yield* Effect.forkChild(Effect.match(command, { onSuccess: () => text, onFailure: (e) => e.message }))
  yield* untilTrue(() => text.includes("[y/N]"))
  return Effect.andThen(Effect.sync(() => input.write("y\n")), Fiber.join(fiber))
})

it.live("the CLI gives up only the compensation that its question has named, and shows the failing refund", () => {
  const filename = path.join(temporaryFolder(), "app.db")
  const cli = (command: string) => cliFor(filename)("workflows", command, "Flow", "1")
  let isBankUp = false
  const charge = request([], "charge", {
    undo: Effect.suspend(() => isBankUp ? Effect.void : Effect.fail("bank down"))
  })
  const order = inOrder(request([], "reserve", { undo: Effect.fail("stock down") }), charge, Effect.fail("sold out"))
  return Effect.gen(function*() {
    yield* Flow.execute({ n: 1 }, { discard: true })
    yield* until(cli("get"), (text) => /failed +charge\/compensate, .*next attempt at .*bank down/.test(text))
    const answer = yield* ask(filename, "workflows", "give-up", "Flow", "1")
    isBankUp = true
    yield* Effect.andThen(cli("resume"), until(cli("get"), (text) => /problem .*stock down/.test(text)))
    assert.include(yield* answer, "has changed meanwhile")
    assert.notInclude(yield* cli("get"), "given up")
    // The refund has succeeded, and must not look as if it still had to be made.
    assert.match(yield* cli("get"), /earlier error +charge\/compensate.*\n *failed +reserve\/compensate/)
    const unsafe = yield* Effect.flip(cliFor(filename)("workflows", "interrupt", "Flow", "1", "--unsafe"))
    assert.include(unsafe.message, "Activities in progress are cut off")
  }).pipe(application(filename, () => order))
})

it.live("the CLI counts the executions before it asks to retry all, and asks nothing if there are none", () => {
  const filename = path.join(temporaryFolder(), "app.db")
  const notes: Array<string> = []
  const retryAll = (...flags: ReadonlyArray<string>) =>
    runCli(["workflows", "retry-all", "Flow", ...flags, "--store", `sqlite:${filename}`, "--tenant", "app"], {
      write: (text: string) => notes.push(text) > 0
    })
  const body = ({ n }: { readonly n: number }) =>
    Effect.tapError(step([], "ship", Effect.fail("down")), () => n === 3 ? step([], "refund") : Effect.succeed(""))
  return Effect.gen(function*() {
    for (const n of [1, 2, 3]) yield* Effect.flip(Flow.execute({ n }))
    assert.strictEqual(exitCodeFor(yield* Effect.flip(retryAll())), 4)
    assert.include(notes.join(""), "This retries 2 executions. It skips 1 execution that cannot be retried.")
    const { message, result } = JSON.parse(yield* retryAll("--started-before", "2000-01-01T00:00:00Z", "--json"))
    assert.deepStrictEqual([message, result.retried], ["Nothing matches, so this retries 0 executions.", 0])
    assert.match(yield* retryAll("--from", "boot"), /retries 0 executions\.\sRefused 3/)
  }).pipe(application(filename, body))
})

it.live("the steps of an execution show the cause of a rejected promise", () => {
  const filename = path.join(temporaryFolder(), "app.db")
  const ship = Effect.orDie(Effect.tryPromise(() => Promise.reject(new Error("no courier"))))
  return Effect.gen(function*() {
    yield* Effect.exit(Flow.execute({ n: 1 }))
    assert.match(yield* cliFor(filename)("workflows", "steps", "Flow", "1"), /ship +1 +died +Error: no courier\n/)
  }).pipe(application(filename, () => step([], "ship", ship)))
})

it.live("the CLI retries only the executions that had failed when it asked", () => {
  const filename = path.join(temporaryFolder(), "app.db")
  return Effect.gen(function*() {
    yield* Effect.flip(Flow.execute({ n: 1 }))
    const answer = yield* ask(filename, "workflows", "retry-all", "Flow")
    yield* Effect.flip(Flow.execute({ n: 2 }))
    assert.include(yield* answer, "Retried 1 execution.")
  }).pipe(application(filename, () => step([], "ship", Effect.fail("down"))))
})
