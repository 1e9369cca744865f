/**
 * `Deployment.check` builds the application's layers in a dry run, in which they start nothing. The layers of a server
 * definition list themselves in these registries instead, so that the check can compare their code with the stored
 * data.
 */
import { Registry } from "../../../base/runtime/dryRun.ts"
import type { Behaviour, Definition } from "./model.ts"

export interface RegisteredBehaviour {
  readonly behaviour: Behaviour
  /** Whether the component handles queued messages and timers. A guest does not. */
  readonly consumes: boolean
  /** The key prefix of a server whose state the component replaces without reading it. */
  readonly resets?: string | undefined
}

/** Hosts, guests and started servers, by the name of their definition. */
export const RegisteredBehaviours = new Registry<RegisteredBehaviour>("definition")

/** The workers of durable actions, by the name of their definition. */
export const RegisteredOutboxes = new Registry<Definition>("outbox of")

/** Projections, by the name of their definition. */
export const RegisteredProjections = new Registry<{ readonly definition: Definition; readonly name: string }>(
  "projection of"
)
