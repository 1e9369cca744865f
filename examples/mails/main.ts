/**
 * Shows that durable actions survive a crash. A worker is killed after an order is committed but before its
 * confirmation email is sent. A second worker then sends that email and the later ones, in order. Finally, a small
 * customer's newsletters pass the backlog of a large one (`newsletters.ts`).
 *
 * ```sh
 * npm run example -- mails
 * ```
 */
import { Console, Effect, Fiber, Queue } from "effect"
import { type ChildProcess, fork } from "node:child_process"
import * as fs from "node:fs"
import * as os from "node:os"
import * as path from "node:path"
import { passLargeCustomer } from "./newsletters.ts"
import { Customer, tenantLayer } from "./shop.ts"

interface Mail {
  readonly id: string
  readonly to: string
  readonly text: string
}

const folder = fs.mkdtempSync(path.join(os.tmpdir(), "mails-"))
const filename = path.join(folder, "mails.db")

interface WorkerEvent {
  readonly ready?: true
  readonly sending?: Mail
  readonly sent?: Mail
}

/** Starts a worker process. `nextEvent` waits for the next message from that process. */
const startWorker = (mode: "hang" | "send") =>
  Effect.map(Queue.unbounded<WorkerEvent>(), (events) => {
    const child = fork(path.join(import.meta.dirname, "worker.ts"), [filename, mode], {
      execArgv: ["--conditions=effect-dgen-source"]
    })
    child.on("message", (message) => void Queue.offerUnsafe(events, message as WorkerEvent))
    return { child, nextEvent: Queue.take(events) }
  })

const awaitExit = (child: ChildProcess) =>
  Effect.callback<void>((resume) => void child.once("exit", () => resume(Effect.void)))

const ITEMS = ["a pen", "ink", "paper"]

const program = Effect.gen(function*() {
  const first = yield* startWorker("hang")
  yield* first.nextEvent
  const ada = yield* Customer.client({ tuid: ["customer", "ada"] })
  for (const [index, item] of ITEMS.entries()) {
    // Without the key, repeating the call after a timeout would place a second order, which has its own email.
    const order = yield* ada.call("Order", { item }, { idempotencyKey: `basket ${index + 1}` })
    yield* Console.log(`ada orders ${item}: order ${order}`)
  }
  const { sending } = yield* first.nextEvent
  yield* Console.log(`the worker is killed just before it sends "${sending!.text}"`)
  const exited = yield* Effect.forkChild(awaitExit(first.child), { startImmediately: true })
  first.child.kill("SIGKILL")
  yield* Fiber.join(exited)

  const second = yield* startWorker("send")
  yield* second.nextEvent
  for (const [index] of ITEMS.entries()) {
    const { sent } = yield* second.nextEvent
    const note = index > 0
      ? ""
      : sent!.id === sending!.id
      ? " (retried with the same id)"
      : " (retried with a different id)"
    yield* Console.log(`  to ${sent!.to}: ${sent!.text}${note}`)
  }
  second.child.send("finish")
  yield* awaitExit(second.child)

  yield* passLargeCustomer
}).pipe(Effect.provide(tenantLayer(filename)))

await Effect.runPromise(program)
fs.rmSync(folder, { recursive: true })
