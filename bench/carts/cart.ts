/** The cart that every contender implements. */

export interface Settings {
  readonly url: string
  readonly carts: number
  /** In this process. */
  readonly callers: number
}

export interface CartState {
  readonly added: number
  readonly items: ReadonlyArray<{ readonly id: string; readonly cents: number }>
}

export const CARTS = 10_000
export const CALLERS = 128
export const REPLICAS = 2

export const EMPTY_CART: CartState = { added: 0, items: [] }

/** Keeps the last ten items, so that a faster contender does not get ever larger carts. */
export const addItem = ({ added, items }: CartState, id: string): CartState => ({
  added: added + 1,
  items: [...items.slice(-9), { id, cents: 100 }]
})
