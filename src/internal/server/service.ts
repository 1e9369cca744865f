/**
 * Builds the service class for a definition. Its methods validate their arguments, because untyped callers can pass
 * anything, and then delegate to the runtime.
 */
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as Layer from "effect/Layer"
import * as Option from "effect/Option"
import * as Predicate from "effect/Predicate"
import type { Transaction } from "../../Transaction.ts"
import type * as Tuple from "../../Tuple.ts"
import { formatValue } from "../base/diagnostics/formatValue.ts"
import { dieOnMistake } from "../base/diagnostics/mistakes.ts"
import { captureContext, withCapturedContext } from "../base/telemetry/userContext.ts"
import { CurrentTenant } from "../store/tenant/service.ts"
import { withAttempt } from "../store/transaction/service.ts"
import { endSubscriptions } from "./client/accessPeriod.ts"
import { rejectSendOptions, resolveTuidUnchecked, withCallOptions } from "./client/arguments.ts"
import * as Clients from "./client/client.ts"
import { makeContinuation } from "./client/continuation.ts"
import { replyTo } from "./client/deferredReply.ts"
import { castAllTx, currentServerTuid } from "./client/enqueue.ts"
import { CurrentExecution } from "./client/reentrancy.ts"
import * as Runtime from "./consumer/start.ts"
import { compileDefinition, compileProtocol, resolveNameAndOptions } from "./definition/compile.ts"
import { checkActionEnds } from "./definition/continuations.ts"
import type { DurableWorkerOptions } from "./definition/durable.ts"
import * as Model from "./definition/model.ts"
import { DURABLE_RULES } from "./definition/optionRules.ts"
import type { Address, HostOptions, Options } from "./definition/options.ts"
import { parseOptions } from "./definition/parse.ts"
import type { Messages, Protocol } from "./definition/protocol.ts"
import { makeEventClient } from "./events/client.ts"
import { emitTx } from "./events/emit.ts"
import { addressOfRead, readEvents } from "./events/read.ts"
import type { Host } from "./host/host.ts"
import { makeHostedClient, startGuest, startHost } from "./host/start.ts"
import { remove } from "./lifecycle/kill.ts"
import { purge } from "./lifecycle/purge.ts"
import { startOutboxWorker } from "./outbox/worker.ts"
import { makeProjectionMethods } from "./projections/layer.ts"
import { makeQueryMethods } from "./queries.ts"
import { ServerKeys, serverQueueRef } from "./storage/layout.ts"
import { checkTuidSchema } from "./storage/tuid.ts"
import { cancelTimerTx, castLaterTx, makeTimerClient, splitCastArguments } from "./timers/client.ts"
import { callTx } from "./transactional/callTx.ts"
import { checkBehaviour, checkHandlers, checkHostOptions, checkStartOptions, resolveTuid } from "./validation.ts"

type StartOptions = Options & { readonly tuid: Tuple.Tuple }

/** A guest's cache saves no round trip for most calls, so it is smaller than a host's. */
const GUEST_OPTIONS: HostOptions = { maxResident: 1_000 }

/** Creates the service keys of a definition's side-effect handlers, and an effect that looks the handlers up. */
const makeHandlerServices = (definition: Model.Definition) => {
  const { actions, lockingTags, name } = definition
  const key = (suffix: string) => `effect-dgen/server/${name}/${suffix}`
  const Actions = Context.Service<any, Model.SideEffectHandlers["actions"]>(key("actions"))
  const Locked = Context.Service<any, Model.SideEffectHandlers["locked"]>(key("locked"))
  const DeadLetters = Context.Service<any, Model.DeadLetterHandler>(key("deadLetters"))
  const effects: Effect.Effect<Model.SideEffectHandlers, never, any> = Effect.all({
    actions: actions.size > 0 ? Effect.service(Actions) : Effect.succeed(new Map()),
    locked: lockingTags.length > 0 ? Effect.service(Locked) : Effect.succeed(new Map()),
    deadLetter: Effect.map(Effect.serviceOption(DeadLetters), Option.getOrUndefined)
  })
  return { Actions, Locked, DeadLetters, effects }
}

/**
 * Captures the current services for handlers that run later. `CurrentExecution` is omitted. Otherwise, handlers whose
 * layer is built inside another server's handler would be attributed to that server.
 */
const captureServices = Effect.map(
  Effect.context<any>(),
  (context): Context.Context<any> => captureContext(Context.omit(CurrentExecution)(context))
)

/** Returns a layer that provides `handlers`, bound to the services that are available when the layer is built. */
const handlersLayer = (
  service: Context.Service<any, any>,
  server: string,
  label: string,
  tags: ReadonlyArray<string>,
  handlers: Record<string, (...args: ReadonlyArray<any>) => unknown>
) => {
  checkHandlers(server, label, tags, handlers)
  const bind = (tag: string, context: Context.Context<any>) => (...args: ReadonlyArray<unknown>) => {
    const result = handlers[tag]!(...args)
    return Effect.isEffect(result) ? withCapturedContext(result, context) : result
  }
  const bindAll = (context: Context.Context<any>) => new Map(tags.map((tag) => [tag, bind(tag, context)]))
  return Layer.effect(service, Effect.map(captureServices, bindAll))
}

/** Runs a public transaction effect on the server at `address`. */
const withTuid = <A, E>(
  definition: Model.Definition,
  address: Address | undefined,
  use: (tuid: Tuple.Tuple) => Effect.Effect<A, E, Transaction>
) => dieOnMistake(Effect.suspend(() => Effect.flatMap(resolveTuid(definition, address), use)))

const addressFromTimerOptions = (options: unknown): Address | undefined =>
  Predicate.hasProperty(options, "tuid") ? { tuid: (options as Address).tuid } : undefined

/** Creates a client, including its timer methods. The client of a hosted server also has `kill`. */
const makeClient = Effect.fnUntraced(function*(definition: Model.Definition, tuid: unknown) {
  const tenant = yield* CurrentTenant
  const target = { definition, tenant, keys: yield* Clients.makeServerKeys(definition, tenant, tuid) }
  const client = toPublicClient(definition, Clients.make(target))
  Object.assign(client, makeTimerClient(target), makeEventClient(target))
  return definition.hosted ? Object.assign(client, { kill: Effect.suspend(() => remove(target)) }) : client
})

/** Implements `DgenServer.Service`. Throws a `TypeError` if the definition is invalid. */
export const define = (nameOrProtocol: string | Protocol<string, Messages>, options: unknown): object => {
  const [name, definitionOptions] = resolveNameAndOptions(nameOrProtocol, options)
  const definition = compileDefinition(name, definitionOptions)
  checkActionEnds(name, definition.messages, definition.actions.values())
  checkTuidSchema(definition)
  return Object.assign(make(definition), compileProtocol(name, definitionOptions))
}

/** Creates the untyped service class. */
const make = (definition: Model.Definition): object => {
  const { lockingTags, name } = definition
  const Base = Context.Service<any, any>()(`effect-dgen/server/${name}`)
  const { Actions, DeadLetters, effects, Locked } = makeHandlerServices(definition)
  const HostService = Context.Service<any, Host>(`effect-dgen/server/${name}/host`)
  const start = Effect.fnUntraced(function*(behaviour: Model.Behaviour, options: StartOptions) {
    yield* checkBehaviour(definition, behaviour)
    const validated = yield* checkStartOptions(name, options)
    return toPublicHandle(definition, yield* Runtime.start(behaviour, yield* effects, validated))
  })
  const layerDurable = (options?: DurableWorkerOptions) =>
    Layer.effectDiscard(Effect.gen(function*() {
      const validated = yield* parseOptions(name, DURABLE_RULES, options)
      yield* Runtime.registerDefinition(definition, yield* CurrentTenant)
      yield* startOutboxWorker(definition, yield* Actions, validated)
    }))
  const checkHost = (behaviour: Model.Behaviour, options: HostOptions | undefined) =>
    Effect.andThen(checkBehaviour(definition, behaviour), checkHostOptions(name, options))
  return Object.assign(Base, {
    [Model.DefinitionKey]: definition,
    behaviour: (input: any) => makeBehaviour(definition, input),
    action: (tag: string, payload?: unknown): Model.ActionRequest => ({ server: name, tag, payload }),
    layerActions: (handlers: any) =>
      handlersLayer(Actions, name, "action handler", [...definition.actions.keys()], handlers),
    layerLocked: (handlers: any) => handlersLayer(Locked, name, "locked handler", lockingTags, handlers),
    layerDeadLetter: (handler: (deadLetter: Model.DeadLetterMessage) => Effect.Effect<void, never, any>) => {
      if (!Predicate.isFunction(handler)) throw new TypeError(`${name}: the dead-letter handler must be a function`)
      const bind = (context: Context.Context<any>): Model.DeadLetterHandler => (deadLetter) =>
        withCapturedContext(handler(deadLetter), context)
      return Layer.effect(DeadLetters, Effect.map(captureServices, bind))
    },
    layer: (behaviour: Model.Behaviour, options: Options = {}) =>
      Layer.effect(
        Base,
        start(behaviour, Predicate.isObject(options) ? { ...options, tuid: [name] } : options as never) as any
      ),
    start,
    ...definition.hasDurableActions && { layerDurable },
    client: (address?: Address) => makeClient(definition, resolveTuidUnchecked(definition, address)),
    layerHost: (behaviour: Model.Behaviour, options?: HostOptions) =>
      Layer.effect(
        HostService,
        Effect.flatMap(Effect.zip(checkHost(behaviour, options), effects), ([validated, handlers]) =>
          startHost(behaviour, handlers, validated))
      ),
    layerInline: (behaviour: Model.Behaviour, options?: HostOptions) => {
      const checked = checkHost(behaviour, { ...GUEST_OPTIONS, maxCacheBytes: options?.maxCacheBytes })
      return Layer.effectDiscard(Effect.flatMap(checked, (validated) => startGuest(behaviour, validated)))
    },
    hosted: Effect.fnUntraced(function*(address?: Address) {
      const client = yield* makeHostedClient(yield* HostService, resolveTuidUnchecked(definition, address))
      return toPublicHandle(definition, client)
    }),
    ...makeQueryMethods(definition),
    purge: (options: unknown) => purge(name, options, definition.tuid),
    ...makeTransactionMethods(definition),
    ...makeProjectionMethods(definition),
    continuation: (tag: string, address?: Address) =>
      makeContinuation(definition, tag, resolveTuidUnchecked(definition, address)),
    replyTo: (from: Model.From, exit: any) => replyTo(definition, from, exit),
    queue: (address?: Address) => serverQueueRef(definition, resolveTuidUnchecked(definition, address))
  })
}

/** The methods that send messages, set timers, and emit or read events in the current transaction. */
const makeTransactionMethods = (definition: Model.Definition) => {
  /** Runs a public transaction effect on the server whose handler is running. */
  const withOwnTuid = <A, E>(operation: string, use: (tuid: Tuple.Tuple) => Effect.Effect<A, E, Transaction>) =>
    dieOnMistake(Effect.flatMap(currentServerTuid(definition, operation), use))
  const end = (tuid: Tuple.Tuple) =>
    withAttempt((tx) => Effect.sync(() => endSubscriptions(tx, new ServerKeys(tx.prefix, tuid, definition))))
  return {
    castSelfTx: (tag: string, payload?: unknown, options?: unknown) =>
      withOwnTuid("castSelfTx", (tuid) => castAllTx(definition, tuid, "castSelfTx", [[tag, payload, options]])),
    castLaterTx: (tag: string, ...args: ReadonlyArray<unknown>) => {
      const address = addressFromTimerOptions(splitCastArguments(definition, tag, args)[1])
      return withTuid(definition, address, (tuid) => castLaterTx(definition, tuid, "castLaterTx", tag, args))
    },
    castLaterSelfTx: (tag: string, ...args: ReadonlyArray<unknown>) =>
      withOwnTuid("castLaterSelfTx", (tuid) => castLaterTx(definition, tuid, "castLaterSelfTx", tag, args)),
    cancelTimerTx: (id: unknown, address?: Address) =>
      withTuid(definition, address, (tuid) => cancelTimerTx(definition, tuid, id)),
    cancelTimerSelfTx: (id: unknown) => withOwnTuid("cancelTimerSelfTx", (tuid) => cancelTimerTx(definition, tuid, id)),
    castTx: (tag: string, ...args: ReadonlyArray<unknown>) => {
      const mayNeedAddress = definition.hosted || definition.tuid !== undefined
      const [payload, options] = mayNeedAddress ? splitCastArguments(definition, tag, args) : args
      const address = options as Address | undefined
      return withTuid(definition, address, (tuid) => castAllTx(definition, tuid, "castTx", [[tag, payload, address]]))
    },
    castAllTx: (messages: any, address?: Address) =>
      withTuid(definition, address, (tuid) =>
        Effect.flatMapEager(
          rejectSendOptions(
            definition,
            address,
            "is not part of the address of castAllTx; give it to each message instead"
          ),
          () => castAllTx(definition, tuid, "castAllTx", messages)
        )),
    endSubscriptionsTx: (address?: Address) => withTuid(definition, address, end),
    endSubscriptionsSelfTx: withOwnTuid("endSubscriptionsSelfTx", end),
    emitTx: (event: unknown, address?: Address) =>
      withTuid(definition, address, (tuid) => emitTx(definition, tuid, event)),
    emitSelfTx: (event: unknown) => withOwnTuid("emitSelfTx", (tuid) => emitTx(definition, tuid, event)),
    readEvents: (options?: unknown) =>
      Effect.flatMap(
        dieOnMistake(Effect.suspend(() => resolveTuid(definition, addressOfRead(options)))),
        (tuid) => readEvents(definition, tuid, options)
      )
  }
}

const makeBehaviour = (
  definition: Model.Definition,
  input: { readonly init: any; readonly handlers: Record<string, Model.Handler> }
): Model.Behaviour => {
  if (!Predicate.isObject(input)) {
    throw new TypeError(`${definition.name}: a behaviour must be an object with init and handlers`)
  }
  checkHandlers(definition.name, "handler", definition.messages.keys(), input.handlers)
  if (!Effect.isEffect(input.init) && !Predicate.isFunction(input.init)) {
    throw new TypeError(`${definition.name}: init must be an Effect, or a function that returns one`)
  }
  const init = (options: { readonly tuid: unknown }): Effect.Effect<Model.InitialState, unknown, Transaction> => {
    const effect: unknown = Predicate.isFunction(input.init) ? input.init(options) : input.init
    if (!Effect.isEffect(effect)) {
      throw new TypeError(`${definition.name}: init must return an Effect, not ${formatValue(effect)}`)
    }
    return Effect.mapEager(
      effect as Effect.Effect<any, unknown, Transaction>,
      (initial: any) => Predicate.isTagged(initial, "At") ? initial as any : { tuid: undefined, state: initial }
    )
  }
  const behaviour = {
    definition,
    init,
    handlers: new Map(Object.entries(input.handlers)),
    callTx: (tag: string, ...args: ReadonlyArray<unknown>): Effect.Effect<unknown, unknown, Transaction> => {
      const [payload, address] = splitCastArguments(definition, tag, args)
      // A missing address must not select the default tuid.
      return withTuid(definition, { tuid: (address as Address | undefined)?.tuid ?? [] }, (tuid) =>
        Effect.flatMapEager(
          rejectSendOptions(definition, address, "is not supported by callTx; use call instead"),
          () => callTx(behaviour, tuid, tag, payload)
        ))
    }
  }
  return behaviour
}

const toPublicClient = <A extends { readonly call: Model.CallMethod }>(definition: Model.Definition, client: A) => ({
  ...client,
  call: withCallOptions(definition, "call", client.call)
})

const toPublicHandle = (definition: Model.Definition, handle: Record<"call" | "priorityCall", Model.CallMethod>) => ({
  ...toPublicClient(definition, handle),
  priorityCall: withCallOptions(definition, "priorityCall", handle.priorityCall)
})
