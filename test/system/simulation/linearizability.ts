/**
 * Workload that checks linearizability. Several processes make concurrent calls to a register and a queue. Some
 * sequential order of the calls must explain all replies.
 */
import { Effect, Exit, Random, Schema } from "effect"
import { DgenServer, Tenant } from "effect-dgen"
import * as Check from "../../../src/testing/Check.ts"
import { retryOnBackendError } from "./retry.ts"

export class Container extends DgenServer.Service<Container>()("Container", {
  state: Schema.Struct({ register: Schema.Int, queue: Schema.Array(Schema.Int) }),
  messages: {
    /** Replies with the previous value. */
    Write: DgenServer.call({ payload: Schema.Int, success: Schema.Int }),
    Read: DgenServer.call({ success: Schema.Int }),
    Put: DgenServer.call({ payload: Schema.Int, success: Schema.Int }),
    Take: DgenServer.call({ success: Schema.Int })
  }
}) {}

type Register = { readonly write: number | undefined }
type Queue = { readonly put: number | undefined }

const register: Check.Model<number, Register, number> = {
  initial: 0,
  apply: (state, { write }) => ({ state: write ?? state, output: state })
}

/** `Put` replies with the new length. `Take` on an empty queue replies with 0. */
const queue: Check.Model<ReadonlyArray<number>, Queue, number> = {
  initial: [],
  apply: (state, { put }) =>
    put === undefined
      ? { state: state.slice(1), output: state[0] ?? 0 }
      : { state: [...state, put], output: state.length + 1 }
}

const behaviour = Container.behaviour({
  init: Effect.succeed({ register: 0, queue: [] }),
  handlers: {
    Write: (value, state) => DgenServer.reply(state.register, { ...state, register: value }),
    Read: (_, state) => DgenServer.reply(state.register, state),
    Put: (value, state) => DgenServer.reply(state.queue.length + 1, { ...state, queue: [...state.queue, value] }),
    Take: (_, state) => DgenServer.reply(state.queue[0] ?? 0, { ...state, queue: state.queue.slice(1) })
  }
})

export const makeObservations = () => ({
  clock: 0,
  register: [] as Array<Check.Operation<Register, number>>,
  queue: [] as Array<Check.Operation<Queue, number>>
})

export type Observations = ReturnType<typeof makeObservations>

/** An operation that has started. */
type PendingOperation = { readonly begin: number; end: number; output: { readonly value: number } | undefined }

type Call = (
  ...call: ["Write" | "Put", number] | ["Read" | "Take"]
) => Effect.Effect<number, unknown>

/** Makes calls sequentially. A call without a reply may have taken effect, or may still take effect. */
const call = (observed: Observations, run: Call, caller: number, count: number) =>
  Effect.gen(function*() {
    for (let i = 0; i < count; i++) {
      yield* Effect.sleep((yield* Random.next) * 300)
      const value = caller * 100 + i + 1
      const isChange = (yield* Random.next) < 0.5
      const isRegister = i % 2 === 0
      const input = isChange ? value : undefined
      // Record the operation first, so that it counts as possibly applied if the process crashes.
      const operation: PendingOperation = { begin: ++observed.clock, end: Infinity, output: undefined }
      if (isRegister) observed.register.push(Object.assign(operation, { input: { write: input } }))
      else observed.queue.push(Object.assign(operation, { input: { put: input } }))
      const exit = yield* Effect.exit(
        isRegister ? isChange ? run("Write", value) : run("Read") : isChange ? run("Put", value) : run("Take")
      )
      operation.end = ++observed.clock
      if (Exit.isSuccess(exit)) operation.output = { value: exit.value }
    }
  })

/** Runs a server. If `caller` is set, the process also makes inline calls. */
export const serve = (observed: Observations, consumeK: number, caller: number | undefined) =>
  Effect.gen(function*() {
    const container = yield* Container.start(behaviour, { tuid: ["Container"], consumeK })
    if (caller !== undefined) yield* call(observed, container.call as Call, caller, 10)
    return yield* Effect.never
  }).pipe(
    Effect.scoped,
    Effect.retry(retryOnBackendError),
    Effect.provide(Tenant.layer(["container"]))
  )

/** Runs a client. */
export const send = (observed: Observations, caller: number) =>
  Effect.flatMap(Container.client(), (container) => call(observed, container.call as Call, caller, 10)).pipe(
    Effect.provide(Tenant.layer(["container"]))
  )

/** Returns the violated invariants. */
export const check = (observed: Observations): ReadonlyArray<string> => {
  const problems: Array<string> = []
  if (!Check.linearizable(register, observed.register)) {
    problems.push(`the register history is not linearizable: ${JSON.stringify(observed.register)}`)
  }
  if (!Check.linearizable(queue, observed.queue)) {
    problems.push(`the queue history is not linearizable: ${JSON.stringify(observed.queue)}`)
  }
  return problems
}
