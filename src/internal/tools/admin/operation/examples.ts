/**
 * Picks a few ids from a selection of any size, for the question before a bulk operation. The text `acme` also selects the ids of
 * `acme2`, and the operator can notice that only if the examples come from the whole selection.
 */
import type * as Tuple from "../../../../Tuple.ts"
import { sanitizeText } from "../../../base/diagnostics/sanitize.ts"
import { printElement } from "../display/tupleSyntax.ts"

/** At this number, every second sample is dropped, so that the others stay evenly spaced. */
const MAX_SAMPLES = 64

/** Of three groups, one has neither the first nor the last id. */
const MAX_GROUPS = 3

const MAX_ID_CHARS = 100

export class Examples {
  readonly #groupOf: (id: Tuple.Element) => string | undefined
  readonly #firstOfGroup = new Map<string | undefined, Tuple.Element>()
  #samples: Array<Tuple.Element> = []
  #last: Tuple.Element = null
  #spacing = 1
  #count = 0

  /** `groupOf` tells ids apart that may have different owners. A small group is then shown even between two large ones. */
  constructor(groupOf: (id: Tuple.Element) => string | undefined = () => undefined) {
    this.#groupOf = groupOf
  }

  /** The ids must be added in their order. */
  add(id: Tuple.Element): void {
    const group = this.#groupOf(id)
    if (this.#firstOfGroup.size < MAX_GROUPS && !this.#firstOfGroup.has(group)) this.#firstOfGroup.set(group, id)
    this.#last = id
    if (this.#count++ % this.#spacing === 0) this.#samples.push(id)
    if (this.#samples.length < MAX_SAMPLES) return
    this.#samples = this.#samples.filter((_, index) => index % 2 === 0)
    this.#spacing *= 2
  }

  /** Returns ", such as" with the first id, one from between and the last, or nothing if there are no ids. */
  format(): string {
    if (this.#count === 0) return ""
    const [first, middle, last] = [this.#samples[0]!, this.#samples[this.#samples.length >> 1]!, this.#last]
    const isOfOtherGroup = (id: Tuple.Element) => ![first, last].map(this.#groupOf).includes(this.#groupOf(id))
    const between = [middle, ...this.#firstOfGroup.values()].find(isOfOtherGroup) ?? middle
    const ids = new Set([first, between, last].map((id) => sanitizeText(printElement(id), MAX_ID_CHARS)))
    return `, such as ${new Intl.ListFormat("en").format(ids)}`
  }
}
