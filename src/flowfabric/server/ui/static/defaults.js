// Typing replaces a default. A click may undo the selection of its own focus event.
for (const name of ["focusin", "click"]) {
  addEventListener(name, ({ target }) => target.value && target.value === target.dataset.default && target.select());
}
