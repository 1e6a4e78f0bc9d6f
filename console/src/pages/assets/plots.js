// Shows the values of a plot under the pointer or the finger. The member has written their texts into `data-tips`.

const [tip, rule] = ["tip", "rule"].map((id) => Object.assign(document.createElement("div"), { id, hidden: true }));
document.body.append(rule, tip);
let pointer = null;

function show() {
  const plot = pointer && document.elementFromPoint(pointer.x, pointer.y)?.closest(".plot");
  const tips = plot ? JSON.parse(plot.dataset.tips) : [];
  tip.hidden = rule.hidden = tips.length === 0;
  if (tip.hidden) return;

  const box = plot.getBoundingClientRect();
  const distance = ([place]) => Math.abs(box.left + place * box.width - pointer.x);
  const [place, text] = tips.reduce((nearest, other) => (distance(other) < distance(nearest) ? other : nearest));
  const x = box.left + place * box.width;
  Object.assign(rule.style, { left: `${x}px`, top: `${box.top}px`, height: `${box.height * 0.82}px` });

  tip.textContent = text;
  const left = Math.min(x - tip.offsetWidth / 2, document.documentElement.clientWidth - tip.offsetWidth - 4);
  const top = box.top >= tip.offsetHeight ? box.top - tip.offsetHeight : box.bottom;
  Object.assign(tip.style, { left: `${Math.max(left, 4)}px`, top: `${top}px` });
}

function follow(place) {
  pointer = place;
  show();
}

for (const type of ["pointermove", "pointerdown"]) {
  document.addEventListener(type, (event) => follow({ x: event.clientX, y: event.clientY }));
}
// A finger leaves after every tap, and the values must stay then.
document.documentElement.addEventListener("pointerleave", (event) => event.pointerType === "touch" || follow(null));
// A finger that begins to scroll cancels its pointer.
document.addEventListener("pointercancel", () => follow(null));
document.addEventListener("scroll", show);
document.addEventListener("updated", show);
