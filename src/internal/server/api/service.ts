/**
 * Builds the service class for a definition. Its methods validate their arguments, because untyped callers can pass
 * anything, and then delegate to the runtime. The class has the methods of every feature, although its public type
 * offers only those that the definition can use, so that an untyped caller gets an error that names the mistake.
 *
 * `define` lists the methods. `api/start.ts` runs a server, `api/client.ts` and `api/handle.ts` create the objects that
 * send messages to it, and `api/call.ts` has the steps of a call.
 */
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import { memoize } from "effect/Function"
import * as Layer from "effect/Layer"
import * as Option from "effect/Option"
import * as Predicate from "effect/Predicate"
import * as Record from "effect/Record"
import type { Transaction } from "../../../Transaction.ts"
import type * as Tuple from "../../../Tuple.ts"
import { formatValue } from "../../base/diagnostics/formatValue.ts"
import { dieOnMistake } from "../../base/diagnostics/mistakes.ts"
import { describeUnresolved } from "../../base/diagnostics/unresolved.ts"
import { resemblesOptions, throwIfUnknownOption } from "../../base/options/unknownOptions.ts"
import { hidingQuotedSecrets } from "../../base/redaction/quotedSecrets.ts"
import { CurrentWork } from "../../base/scheduling/workClass.ts"
import { suspendUserEffect } from "../../base/telemetry/defects.ts"
import { captureContext, withCapturedContext } from "../../base/telemetry/userContext.ts"
import { describeOtherTenant, forOneTenant, refuseOtherTenant } from "../../store/tenant/otherTenant.ts"
import { CurrentTenant, type TenantRuntime } from "../../store/tenant/service.ts"
import { castAllTx } from "../core/client/enqueue.ts"
import { SEND_OPTIONS } from "../core/client/sendOptions.ts"
import { registerDefinition } from "../core/consumer/start.ts"
import { CurrentExecution } from "../core/instance/reentrancy.ts"
import { replyTo } from "../core/replies/deferredReply.ts"
import { compileDefinition, compileProtocol, resolveNameAndOptions } from "../definition/declarations/compile.ts"
import { checkActionEnds } from "../definition/declarations/continuations.ts"
import type { Messages, Protocol } from "../definition/declarations/protocol.ts"
import type { ActionsOf, DeadLettersOf, Hosted, LockedOf } from "../definition/declarations/requirements.ts"
import * as Model from "../definition/model/model.ts"
import { DURABLE_RULES, MISPLACED, RUN_OPTION_PLACES } from "../definition/options/optionRules.ts"
import type { Address, HostOptions, Options } from "../definition/options/options.ts"
import { invalidOption, parseExactOptions } from "../definition/options/parse.ts"
import type { Behaviour } from "../definition/types/api.ts"
import type * as Erased from "../definition/types/erased.ts"
import type { CastOperations } from "../definition/types/serviceClass.ts"
import { makeProjectionMethods } from "../extensions/projections/layer.ts"
import { callTx } from "../extensions/transactional/callTx.ts"
import { endSubscriptions } from "../features/events/accessPeriod.ts"
import { emitTx } from "../features/events/emit.ts"
import { addressOfRead, readEvents } from "../features/events/read.ts"
import { OPTION_PLACES } from "../features/outbox/definition.ts"
import { startOutboxWorker } from "../features/outbox/worker.ts"
import type { Host } from "../hosting/host.ts"
import { startGuest, startHost } from "../hosting/start.ts"
import { serverQueueRef } from "../storage/layout/layout.ts"
import {
  type ServerAccess,
  type ServerOperation,
  withCurrentServer,
  withServer
} from "../storage/layout/serverAccess.ts"
import { checkTuidSchema } from "../storage/layout/tuid.ts"
import { rejectOtherOptions, resolveTuidUnchecked } from "./arguments.ts"
import { makeClient } from "./client.ts"
import { makeContinuation } from "./continuation.ts"
import { checkedBy, makeHostedClient, toPublicHandle } from "./handle.ts"
import { purge } from "./purge.ts"
import { makeQueryMethods } from "./queries.ts"
import * as Runtime from "./start.ts"
import { cancelTimerTx, castLaterTx, splitCastArguments } from "./timers.ts"
import {
  checkBehaviour,
  checkHandlers,
  checkHostOptions,
  checkOptionNames,
  checkStartOptions,
  resolveTuid
} from "./validation.ts"

type ServiceKey = Context.ServiceClass<Erased.Self, string, Erased.Handle>

type StartOptions = Options & { readonly tuid: unknown }

/**
 * A guest (`layerInline`) handles its own calls to servers that another process hosts. It usually reads the state
 * anyway, so it keeps fewer servers in memory than a host.
 */
const GUEST_OPTIONS: HostOptions = { maxResident: 1_000 }

/** Handlers, with the tenant that was among the services of their layer. */
interface Bound<Handlers> {
  readonly handlers: Handlers
  readonly tenant: TenantRuntime | undefined
}

/** Creates the service keys of a definition's side-effect handlers, and effects that look the handlers up. */
const makeHandlerServices = memoize((definition: Model.Definition) => {
  const { lockingTags, name } = definition
  const key = (suffix: string) => `effect-dgen/server/${name}/${suffix}`
  const Actions = Context.Service<ActionsOf<string>, Bound<Model.SideEffectHandlers["actions"]>>(key("actions"))
  const Locked = Context.Service<LockedOf<string>, Bound<Model.SideEffectHandlers["locked"]>>(key("locked"))
  const DeadLetters = Context.Service<DeadLettersOf<string>, Bound<Model.DeadLetterHandler>>(key("deadLetters"))
  const accept = (layer: string) => <Handlers>({ handlers, tenant }: Bound<Handlers>) =>
    Effect.flatMap(CurrentTenant, (current) => {
      const problem = describeOtherTenant(tenant, current, "provide it inside the handler")
      return problem === undefined ? Effect.succeed(handlers) : invalidOption(name, layer, problem)
    })
  const actions = Effect.flatMap(Actions, accept("layerActions"))
  const effects = Effect.all({
    actions: definition.actions.size > 0 ? actions : Effect.succeed(new Map()),
    locked: lockingTags.length > 0 ? Effect.flatMap(Locked, accept("layerLocked")) : Effect.succeed(new Map()),
    deadLetter: Effect.flatMap(
      Effect.serviceOption(DeadLetters),
      (bound) => Option.isSome(bound) ? accept("layerDeadLetter")(bound.value) : Effect.undefined
    )
  })
  return { Actions, Locked, DeadLetters, actions, effects }
})

/**
 * Captures the current services for handlers that run later. `CurrentExecution` and `CurrentWork`, which say for which
 * server or job a fiber runs, are omitted. Otherwise, handlers whose layer is built inside another server's handler
 * would be attributed to that server.
 */
const captureServices = Effect.map(
  Effect.context<never>(),
  (context) => captureContext(Context.omit(CurrentExecution, CurrentWork)(context)) as Context.Context<unknown>
)

/** Returns a layer that provides what `bind` makes of the services that are available when the layer is built. */
const boundLayer = <Identifier, Handlers>(
  service: Context.Service<Identifier, Bound<Handlers>>,
  bind: (context: Context.Context<unknown>) => Handlers
) =>
  Layer.effect(
    service,
    Effect.map(
      captureServices,
      (context) => ({ handlers: bind(context), tenant: Context.getOrUndefined(context, CurrentTenant) })
    )
  )

/** Returns a layer that provides `handlers`, bound to the services that are available when the layer is built. */
const handlersLayer = <Identifier>(
  service: Context.Service<Identifier, any>,
  server: string,
  label: string,
  tags: ReadonlyArray<string>,
  handlers: Record<string, (...args: ReadonlyArray<any>) => unknown>
) => {
  checkHandlers(server, label, tags, handlers)
  const bind = (tag: string, context: Context.Context<unknown>) => (...args: ReadonlyArray<unknown>) => {
    const result = handlers[tag]!(...args)
    return Effect.isEffect(result) ? withCapturedContext(result, context) : result
  }
  const bindAll = (context: Context.Context<unknown>) => new Map(tags.map((tag) => [tag, bind(tag, context)]))
  return boundLayer(service, bindAll)
}

/** Runs a public transaction effect on the server at `address`. */
const withTuid = <A, E>(
  definition: Model.Definition,
  address: Address<unknown> | undefined,
  use: (tuid: Tuple.Tuple) => Effect.Effect<A, E, Transaction>
) => dieOnMistake(Effect.suspend(() => Effect.flatMap(resolveTuid(definition, address), use)))

/** Like `withTuid`, for an operation that uses the server's keys. */
const onServer = <A, E>(
  definition: Model.Definition,
  address: Address<unknown> | undefined,
  use: ServerOperation<A, E>
) => withTuid(definition, address, (tuid) => withServer(definition, tuid, use))

/** Runs a public transaction effect on the server whose handler is running. */
const onOwnServer = <A, E>(definition: Model.Definition, operation: string, use: ServerOperation<A, E>) =>
  dieOnMistake(withCurrentServer(definition, operation, use))

const addressFromTimerOptions = (options: unknown): Address | undefined =>
  Predicate.hasProperty(options, "tuid") ? { tuid: (options as Address).tuid } : undefined

/** Splits the last argument of `castTx`, so that a misspelt option is not reported as a malformed address. */
const splitAddress = (options: unknown): readonly [address: Address | undefined, sendOptions: unknown] => {
  if (!Predicate.isObject(options)) return [options as Address | undefined, options]
  const { tuid: _, ...sendOptions } = options
  const isOnlySendOptions = !("tuid" in options) && resemblesOptions(options, SEND_OPTIONS)
  return [isOnlySendOptions ? undefined : options as Address, sendOptions]
}

/** Runs one server with a consumer of its own until the scope closes, and returns its handle. */
export const startServer = Effect.fnUntraced(
  function*(definition: Model.Definition, input: unknown, options: StartOptions) {
    const behaviour = yield* checkBehaviour(definition, input)
    yield* checkOptionNames(definition.name, "start", options)
    const validated = yield* checkStartOptions(definition.name, options)
    const handlers = yield* makeHandlerServices(definition).effects
    return toPublicHandle(definition, yield* Runtime.start(behaviour, handlers, validated))
  }
)

/** Implements `DgenServer.Service`. Throws a `TypeError` if the definition is invalid. */
export const define = (
  nameOrProtocol: string | Protocol<string, Messages>,
  options: unknown
): ServiceKey & Erased.Members => {
  const [name, definitionOptions] = resolveNameAndOptions(nameOrProtocol, options)
  const definition = compileDefinition(name, definitionOptions)
  checkActionEnds(name, definition.messages, definition.actions.values())
  checkTuidSchema(definition)
  const key: ServiceKey = Context.Service<Erased.Self, Erased.Handle>()(`effect-dgen/server/${name}` as string)
  const members: Erased.Members = {
    ...compileProtocol(name, definitionOptions) as Protocol<string, Erased.Messages>,
    ...makeHandlerMethods(definition),
    ...makeStartMethods(definition, key),
    ...makeHostMethods(definition),
    ...makeCastMethods(definition),
    ...makeEventMethods(definition),
    ...makeProjectionMethods(definition),
    ...makeQueryMethods(definition),
    ...Record.map(MISPLACED, (problem) => () => {
      throw new TypeError(`${name}: ${problem}`)
    }),
    behaviour: (input) => toPublicBehaviour(makeBehaviour(definition, input)),
    client: (address?: Address<unknown>) => makeClient(definition, resolveTuidUnchecked(definition, address)),
    purge: (options) => purge(name, options, definition.tuid),
    continuation: (tag, address?) => makeContinuation(definition, tag, resolveTuidUnchecked(definition, address)),
    replyTo: (from, exit) => replyTo(definition, from, exit),
    queue: (address?) => serverQueueRef(definition, resolveTuidUnchecked(definition, address)),
    endSubscriptionsTx: (address?) => onServer(definition, address, endSubscriptionsTx),
    endSubscriptionsSelfTx: onOwnServer(definition, "endSubscriptionsSelfTx", endSubscriptionsTx)
  }
  return Object.assign(key, members, { [Model.DefinitionKey]: definition })
}

const endSubscriptionsTx = ({ server, tx }: ServerAccess) => Effect.sync(() => endSubscriptions(tx, server.keys))

/** The methods that request side effects, and provide and run their handlers. */
const makeHandlerMethods = (
  definition: Model.Definition
): Pick<Erased.Members, "action" | "layerActions" | "layerLocked" | "layerDeadLetter" | "layerDurable"> => {
  const { lockingTags, name } = definition
  const { actions, Actions, DeadLetters, Locked } = makeHandlerServices(definition)
  return {
    action: (tag, payload) => ({ server: name, tag, payload }),
    layerActions: (handlers) =>
      handlersLayer(Actions, name, "action handler", [...definition.actions.keys()], handlers),
    layerLocked: (handlers) => handlersLayer(Locked, name, "locked handler", lockingTags, handlers),
    layerDeadLetter: (handler) => {
      if (!Predicate.isFunction(handler)) throw new TypeError(`${name}: the dead-letter handler must be a function`)
      const bind = (context: Context.Context<unknown>): Model.DeadLetterHandler => (deadLetter) =>
        withCapturedContext(
          hidingQuotedSecrets(suspendUserEffect(() => handler(deadLetter)), deadLetter.payload, "all"),
          context
        )
      return boundLayer(DeadLetters, bind)
    },
    layerDurable: (options) =>
      forOneTenant(
        `${name}.layerDurable`,
        Layer.effectDiscard(Effect.gen(function*() {
          if (!definition.hasDurableActions) {
            return yield* invalidOption(name, "actions", "must include a DgenServer.durable action to use layerDurable")
          }
          const validated = yield* parseExactOptions(name, DURABLE_RULES, options, OPTION_PLACES)
          const handlers = yield* actions
          yield* registerDefinition(definition, yield* CurrentTenant)
          yield* startOutboxWorker(definition, handlers, validated)
        }))
      )
  }
}

const SECOND_TENANT_ADVICE = "provide it together with that layer"

const makeStartMethods = (definition: Model.Definition, key: ServiceKey): Pick<Erased.Members, "start" | "layer"> => {
  const { hosted, name } = definition
  const start: Erased.Members["start"] = (behaviour, options) => {
    if (!hosted) return startServer(definition, behaviour, options)
    const problem = "is true in the definition, so use layerHost and client instead of start or layer"
    return invalidOption(name, "hosted", problem)
  }
  return {
    start,
    layer: (behaviour, options = {}) => {
      const started = start(behaviour, Predicate.isObject(options) ? { ...options, tuid: [name] } : options as never)
      const guarded = Effect.zipWith(
        started,
        CurrentTenant,
        (handle, tenant) => checkedBy(refuseOtherTenant(`${name}.layer`, tenant, SECOND_TENANT_ADVICE), handle)
      )
      return Layer.effect(key, Effect.andThen(checkOptionNames(name, "layer", options), guarded))
    }
  }
}

const makeHostMethods = (
  definition: Model.Definition
): Pick<Erased.Members, "layerHost" | "layerInline" | "hosted"> => {
  const { name } = definition
  const HostService = Context.Service<Hosted<string>, Host>(`effect-dgen/server/${name}/host`)
  const runHost = Effect.fnUntraced(function*(...[input, options]: Parameters<Erased.Members["layerHost"]>) {
    const behaviour = yield* checkBehaviour(definition, input)
    yield* checkOptionNames(name, "layerHost", options)
    const validated = yield* checkHostOptions(name, options)
    return yield* startHost(behaviour, yield* makeHandlerServices(definition).effects, validated)
  })
  const runGuest = Effect.fnUntraced(function*(...[input, options]: Parameters<Erased.Members["layerInline"]>) {
    const behaviour = yield* checkBehaviour(definition, input)
    yield* checkOptionNames(name, "layerInline", options)
    const validated = yield* checkHostOptions(name, { ...GUEST_OPTIONS, maxCacheBytes: options?.maxCacheBytes })
    yield* startGuest(behaviour, validated)
  })
  return {
    layerHost: (input, options) =>
      forOneTenant(`${name}.layerHost`, Layer.effect(HostService, runHost(input, options))),
    layerInline: (input, options) => forOneTenant(`${name}.layerInline`, Layer.effectDiscard(runGuest(input, options))),
    hosted: Effect.fnUntraced(function*(address) {
      const host = yield* HostService
      yield* refuseOtherTenant(`${name}.layerHost`, host.tenant, SECOND_TENANT_ADVICE)
      const client = yield* makeHostedClient(host, resolveTuidUnchecked(definition, address))
      return toPublicHandle(definition, client)
    })
  }
}

/** The methods that send casts, and set or cancel timers, in the current transaction. */
const makeCastMethods = (
  definition: Model.Definition
): Erased.Methods<CastOperations<Erased.Messages, boolean, unknown>> => ({
  castSelfTx: (tag: string, payload?: unknown, options?: unknown) =>
    onOwnServer(
      definition,
      "castSelfTx",
      (access) =>
        // A server's own casts are exempt from `maxQueueLength`.
        Effect.catchTag(castAllTx(access, "castSelfTx", [[tag, payload, options]]), "QueueFull", Effect.die)
    ),
  castLaterTx: (tag: string, ...args: ReadonlyArray<unknown>) => {
    const [, options] = splitCastArguments(definition, tag, args)
    const address = addressFromTimerOptions(options)
    return onServer(definition, address, (access) => castLaterTx(access, "castLaterTx", tag, args))
  },
  castLaterSelfTx: (tag: string, ...args: ReadonlyArray<unknown>) =>
    onOwnServer(definition, "castLaterSelfTx", (access) => castLaterTx(access, "castLaterSelfTx", tag, args)),
  cancelTimerTx: (id: unknown, address?) => onServer(definition, address, (access) => cancelTimerTx(access, id)),
  cancelTimerSelfTx: (id: unknown) =>
    onOwnServer(definition, "cancelTimerSelfTx", (access) => cancelTimerTx(access, id)),
  castTx: (tag: string, ...args: ReadonlyArray<unknown>) => {
    const mayNeedAddress = definition.hosted || definition.tuid !== undefined
    const [payload, options] = mayNeedAddress ? splitCastArguments(definition, tag, args) : args
    const [address, sendOptions] = splitAddress(options)
    return onServer(definition, address, (access) => castAllTx(access, "castTx", [[tag, payload, sendOptions]]))
  },
  castAllTx: (messages, address?) =>
    onServer(definition, address, (access) => {
      const problem = "is not part of the address of castAllTx; give it to each message instead"
      const checked = rejectOtherOptions(definition, address, ["tuid"], problem)
      return Effect.flatMapEager(checked, () => castAllTx(access, "castAllTx", messages))
    })
})

const makeEventMethods = (
  definition: Model.Definition
): Pick<Erased.Members, "emitTx" | "emitSelfTx" | "readEvents"> => ({
  emitTx: (event: unknown, address?) => onServer(definition, address, (access) => emitTx(access, event)),
  emitSelfTx: (event: unknown) => onOwnServer(definition, "emitSelfTx", (access) => emitTx(access, event)),
  readEvents: (options?: unknown) =>
    Effect.flatMap(
      dieOnMistake(Effect.suspend(() => resolveTuid(definition, addressOfRead(options)))),
      (tuid) => readEvents(definition, tuid, options)
    )
})

type RuntimeBehaviour = Model.Behaviour & Omit<Behaviour<Erased.Self>, `~${string}`>

const makeBehaviour = (
  definition: Model.Definition,
  input: { readonly init: unknown; readonly handlers: object }
): RuntimeBehaviour => {
  if (!Predicate.isObject(input)) {
    throw new TypeError(`${definition.name}: a behaviour must be an object with init and handlers`)
  }
  throwIfUnknownOption(`${definition.name}.behaviour`, input, ["init", "handlers"], RUN_OPTION_PLACES)
  checkHandlers(definition.name, "handler", definition.messages.keys(), input.handlers)
  if (!Effect.isEffect(input.init) && !Predicate.isFunction(input.init)) {
    throw new TypeError(`${definition.name}: init must be an Effect, or a function that returns one`)
  }
  const init = (options: { readonly tuid: unknown }): Effect.Effect<Model.InitialState, unknown, Transaction> => {
    const effect: unknown = Predicate.isFunction(input.init) ? input.init(options) : input.init
    if (!Effect.isEffect(effect)) {
      const actual = describeUnresolved(effect) ?? formatValue(effect)
      throw new TypeError(`${definition.name}: init must return an Effect, not ${actual}`)
    }
    return Effect.mapEager(
      effect as Effect.Effect<any, unknown, Transaction>,
      // `init` returns a state, or an `At`, which also chooses the server's tuid.
      (initial: any) => Predicate.isTagged(initial, "At") ? initial as any : { tuid: undefined, state: initial }
    )
  }
  const behaviour: RuntimeBehaviour = {
    definition,
    init,
    handlers: new Map(Object.entries(input.handlers)),
    callTx: (tag: string, ...args: ReadonlyArray<unknown>): Effect.Effect<unknown, unknown, Transaction> => {
      const [payload, address] = splitCastArguments(definition, tag, args)
      // A missing address must not select the default tuid.
      return withTuid(definition, { tuid: (address as Address | undefined)?.tuid ?? [] }, (tuid) =>
        Effect.flatMapEager(
          rejectOtherOptions(definition, address, ["tuid"], "is not supported by callTx; use call instead"),
          () => callTx(behaviour, tuid, tag, payload)
        ))
    }
  }
  return behaviour
}

/** Adds the member that exists only in the public type. */
const toPublicBehaviour = (behaviour: RuntimeBehaviour) => behaviour as RuntimeBehaviour & Behaviour<Erased.Self>
