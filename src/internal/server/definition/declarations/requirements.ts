/**
 * The service identifiers of a definition's side-effect handlers and its host, parameterised by the definition's name.
 * `DgenServer` exports them.
 *
 * Handlers with side effects are provided as layers, so a missing one is a compile error that names the layer.
 */
import type * as ProtocolTypes from "./protocol.ts"

/**
 * The service that `layerActions` provides. `Hint` appears in the compiler's error message when the layer is missing.
 *
 * @since 0.1.0
 * @category models
 */
export interface ActionsOf<
  in out Name extends string,
  out Hint extends string = `provide the layerActions of ${Name}`
> {
  readonly actionsOf: Name
  readonly hint: Hint
}

/**
 * The service that `layerLocked` provides. `Hint` appears in the compiler's error message when the layer is missing.
 *
 * @since 0.1.0
 * @category models
 */
export interface LockedOf<in out Name extends string, out Hint extends string = `provide the layerLocked of ${Name}`> {
  readonly lockedOf: Name
  readonly hint: Hint
}

/**
 * The service that `layerDeadLetter` provides. It is always optional.
 *
 * @since 0.1.0
 * @category models
 */
export interface DeadLettersOf<in out Name extends string> {
  readonly deadLettersOf: Name
}

/**
 * The services that a server requires in addition to `Tenant`: its action handlers and its locked handlers, if the
 * definition needs them.
 *
 * @since 0.1.0
 * @category models
 */
export type Requirements<M, A, Name extends string> = [keyof A] extends [never]
  ? [ProtocolTypes.LockingTag<M>] extends [never] ? never : LockedOf<Name>
  : [ProtocolTypes.LockingTag<M>] extends [never] ? ActionsOf<Name>
  : ActionsOf<Name> | LockedOf<Name>

/**
 * The service that `layerHost` provides: the definition's host in this process.
 *
 * @since 0.1.0
 * @category models
 */
export interface Hosted<in out Name extends string> {
  readonly hosted: Name
}
