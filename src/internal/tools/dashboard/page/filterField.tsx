// A text field of the form above a list. Its text applies once the form has put it into the page's address.
import { useLayoutEffect, useState } from "preact/hooks"

/** The text of a field, which follows the parameter of the address when that changes. */
export const useTyped = (applied: string = ""): readonly [string, (text: string) => void] => {
  const [typed, setTyped] = useState(applied)
  useLayoutEffect(() => setTyped(applied), [applied])
  return [typed, setTyped]
}

export const FilterField = ({ example, onInput, title, value }: {
  readonly title: string
  readonly example: string
  readonly value: string
  readonly onInput: (text: string) => void
}) => (
  <label class="grow">
    <span>{title}</span>
    <input
      type="search"
      class="mono"
      placeholder={example}
      value={value}
      spellcheck={false}
      autocomplete="off"
      onInput={(event) => onInput(event.currentTarget.value)}
    />
  </label>
)
