/**
 * The suites of servers, on hosted ones: each definition is made a hosted one, and each start hosts it and gives a client
 * that goes past the queue. What `start` promises and a host does not is left out by title.
 *
 * Importing this changes the library for the whole test file: such a file runs nothing else.
 */
import { Effect, Exit, Layer, Scope } from "effect"
import { vi } from "vitest"
import { allServer } from "../server/all.ts"
import { badArgumentsSuite } from "../server/badArguments.ts"
import { suite as basicsSuite } from "../server/basics.ts"
import { hostileBytesSuite } from "../server/hostileBytes.ts"
import { suite as openCallsSuite } from "../server/openCalls.ts"
import type { Store } from "../server/support.ts"
import { wrongOutcomesSuite } from "../server/wrongOutcomes.ts"

/** What is promised of `start` alone, and why a host does otherwise, by a part of the title. */
const LEFT_OUT = [
  // a handle ends; a hosted server is evicted, and the next message loads it
  "stop their own server",
  "kill their own server",
  "all share one grace period",
  "its end stops the handle",
  "an unforeseen end of a consumer ends",
  "stop the handle when their handler does",
  "a handler that waits for the world dies",
  "a handler that stops ends the handle",
  "calls that wait behind one that stops the handle",
  "the handle stops all the same",
  // a host steps back from a state that it cannot read
  "it stops, and changes nothing",
  "to give a state that can be read when a lock ends",
  // the next message makes a killed server anew
  "by kill leaves nothing, whatever is under way",
  "an inline call that conflicts with a kill",
  "kill ends under the fire",
  // what only `start` takes
  "init can choose another one",
  "what names no server",
  "what starts no server",
  // calls of clients in the process that hosts are inline, and end with the host
  "has been started again meanwhile",
  "a locked handler of a queued call",
  "by the scope that closes",
  "by stop",
  // a second consumer, or a second behaviour, of one definition in one process
  "another start sees them",
  "that are counted late",
  "may not use what is not part of their transaction",
  // a batch takes the entry away, and meets who writes it
  "shows the same order (consumeK 5",
  "pushes while a batch commits do not make it run again",
  // a host does not start without a lockTimeout
  "says so when it starts"
]

vi.mock("@effect/vitest", async (original) => {
  const vitest = await original<any>()
  const live = (title: string, ...args: ReadonlyArray<unknown>) =>
    LEFT_OUT.some((part) => title.includes(part)) ? undefined : vitest.it.live(title, ...args)
  return { ...vitest, it: Object.assign((...args: ReadonlyArray<unknown>) => vitest.it(...args), vitest.it, { live }) }
})

vi.mock("effect-dgen", async (original) => {
  const library = await original<any>()
  const Service = () => (name: string, definition: object) => {
    const Base = library.DgenServer.Service()(name, { ...definition, hosted: true })
    const { client, start } = Base
    Base.client = (which: object = { tuid: [name] }) => client(which)
    Base.start = (behaviour: unknown, options: any = {}) =>
      Effect.gen(function*() {
        const { consume, reset, tuid = [name], ...rest } = options
        if (consume !== undefined && consume !== true || reset !== undefined && reset !== false) {
          return yield* start(behaviour, options)
        }
        // the first state, which a host writes with the first message
        yield* Effect.scoped(start(behaviour, { ...rest, tuid, consume: false }))
        const scope = yield* Scope.fork(yield* Scope.Scope)
        const layer = Base.hostLayer(behaviour, { ...rest, lockTimeout: rest.lockTimeout ?? "1 hour" })
        const built = yield* Effect.exit(Layer.buildWithScope(Layer.fresh(layer), scope))
        // a second consumer of one layer
        if (Exit.isFailure(built)) {
          return yield* start(behaviour, options)
        }
        const one: any = yield* Effect.provideContext(Base.hosted({ tuid }), built.value as any)
        return { ...one, kill: () => one.kill, stop: () => Scope.close(scope, Exit.void) }
      })
    return Base
  }
  return { ...library, DgenServer: { ...library.DgenServer, Service } }
})

/** So many calls of one process wait at a time. */
const OPEN_CALLS = 2_000

export const allServerHosted = (store: string, backend: Store): void => {
  const name = `hosted on ${store}`
  basicsSuite(name, backend)
  allServer(name, backend)
  wrongOutcomesSuite(name, backend)
  badArgumentsSuite(name, backend)
  hostileBytesSuite(name, backend)
  openCallsSuite(name, backend, OPEN_CALLS)
}
