/** The pages in which stored lists are read, because a list can be too long for one transaction. */
import * as Effect from "effect/Effect"

/**
 * One page of a list. To read the next page, pass `cursor` to the operation that returned this page.
 *
 * @since 0.1.0
 * @category models
 */
export interface Page<out A> {
  readonly items: ReadonlyArray<A>
  /** The position after the last item, or `undefined` on the last page. */
  readonly cursor: string | undefined
}

export const mapPage = <A, B>({ cursor, items }: Page<A>, convert: (item: A) => B): Page<B> => ({
  items: items.map(convert),
  cursor
})

/** Reads a list page by page, and returns all its items. */
export const readAllPages = Effect.fnUntraced(function*<A, E>(read: (cursor?: string) => Effect.Effect<Page<A>, E>) {
  const items: Array<A> = []
  let cursor: string | undefined
  do {
    const page = yield* read(cursor)
    items.push(...page.items)
    cursor = page.cursor
  } while (cursor !== undefined)
  return items
})
