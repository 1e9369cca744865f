/**
 * One life of a process of the soak. It loads, says that it is ready, and waits to be told what to be; then it serves the
 * journal, sends to it, or both, until it is killed. What its senders learn, and which actions ran, it tells at once.
 */
import { Effect, Layer, Logger } from "effect"
import { Tenant } from "effect-dgen"
import { flushCompileCache } from "node:module"
import { type BankObservations, operate, sendBank } from "./bank.ts"
import { count } from "./externalProcesses.ts"
import { send, serve, type Observations } from "./journal.ts"
import { LOCK_TIMEOUT, type ChildEvent, type Assignment, consumeKByRole } from "./protocol.ts"
import { backendLayer } from "./store.ts"

/** More than any life is long enough for. */
const MESSAGES = 1_000_000

const report = (event: ChildEvent): void => void process.send?.(event)

class Acknowledged extends Map<string, number | undefined> {
  override set(id: string, reply: number | undefined): this {
    report({ _tag: "Acknowledged", id, reply })
    return this
  }
}

class Rejected extends Set<string> {
  override add(id: string): this {
    report({ _tag: "Refused", id })
    return this
  }
}

class Actions extends Array<string> {
  override push(id: string): number {
    report({ _tag: "Acted", id })
    return 0
  }
}

/** The parent knows the order from the order of the acknowledgements. */
class NoOrder extends Map<string, Array<string>> {
  override set(): this {
    return this
  }
}

const observed: Observations = {
  acknowledged: new Acknowledged(),
  rejected: new Rejected(),
  order: new NoOrder(),
  actions: new Actions(),
  inLockedHandler: new Set()
}

// a child without a parent has nobody to kill it
process.on("disconnect", () => process.exit(1))

const bankObservations: BankObservations = {
  accepted: new (class extends Set<string> {
    override add(id: string): this {
      report({ _tag: "Taken", id })
      return this
    }
  })(),
  tickets: new (class extends Array<string> {
    override push(ticket: string): number {
      report({ _tag: "Ticket", ticket })
      return 0
    }
  })()
}

/** What a store that is busy, or a server that is killed meanwhile, ends is begun again. */
const restartForever = <A, E, R>(run: Effect.Effect<A, E, R>) =>
  Effect.forever(Effect.andThen(Effect.exit(Effect.scoped(run)), Effect.sleep("10 millis"))).pipe(
    Effect.provide(Tenant.layer(["journal"]))
  )

/** What processes of the other roles do with the store. */
const otherRoleProgram = ({ name, role, store }: Assignment) => {
  const options = { lockTimeout: LOCK_TIMEOUT } as const
  const backend = backendLayer(store)
  switch (role) {
    case "bank":
      return Effect.provide(
        restartForever(sendBank(bankObservations, name, { ...options, consumeK: name.length % 2 === 0 ? 1 : 7 })),
        backend
      )
    case "operator":
      return Effect.provide(restartForever(operate(options)), backend)
    case "foreign":
      // it opens and closes the store again and again
      return Effect.forever(
        Effect.provide(count(name, (count) => report({ _tag: "Counted", count })), Layer.fresh(backend))
      )
    default:
      return undefined
  }
}

const work = (assignment: Assignment) => {
  const { name, role, store } = assignment
  const other = otherRoleProgram(assignment)
  if (other !== undefined) return Effect.provide(other, Logger.layer([]))
  const consumeK = consumeKByRole[role]
  const server = consumeK === undefined ? Effect.never : serve(observed, { lockTimeout: LOCK_TIMEOUT, consumeK })
  const sender = role === "server" || role === "batches" ? Effect.never : send(observed, name, MESSAGES)
  return Effect.all([server, sender], { concurrency: "unbounded", discard: true }).pipe(
    Effect.scoped,
    Effect.provide(backendLayer(store)),
    Effect.provide(Logger.layer([]))
  )
}

process.once("message", (assignment: Assignment) => {
  // a failure ends the process, and the parent sees it
  void Effect.runPromise(work(assignment))
})
// who is killed has no time for it later, and the next life is ready sooner
flushCompileCache()
report({ _tag: "Ready" })
